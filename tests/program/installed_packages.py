"""The files of packages that look as if pip had installed them."""


def package(name, version, files, *, requires=(), url=None, has_record=True):
    """Return the files of an installed package, as pip leaves them."""
    info = f"{name.replace('-', '_')}-{version}.dist-info"
    required = "".join(f"Requires-Dist: {each}\n" for each in requires)
    metadata = {f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{required}"}
    if url:
        metadata[f"{info}/direct_url.json"] = f'{{"url": "{url}"}}'
    if has_record:
        metadata[f"{info}/RECORD"] = "".join(f"{file},,\r\n" for file in (*files, *metadata))
    else:
        metadata[f"{info}/top_level.txt"] = "".join({f"{file.partition('/')[0]}\n" for file in files})
    return files | metadata
