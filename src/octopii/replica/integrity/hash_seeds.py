"""Says whether members have different hash seeds, which is a common cause of a divergence."""

from octopii.replica.core.local_node import LocalNode


def describe_hash_seeds(node: LocalNode) -> str:
    """Return the beginning of a list of causes; empty unless two members are known to have different seeds."""
    groups: dict[int, list[str]] = {}
    for member in sorted(node.directory.membership.members.by_id):
        if fingerprint := node.hash_seeds.get(member):
            groups.setdefault(fingerprint, []).append(str(member))
    if len(groups) < 2:
        return ""
    listed = " | ".join(f"node{'s' * (len(group) > 1)} {', '.join(group)}" for group in groups.values())
    return (
        f"the members have different hash seeds ({listed}), so if a command loops over a set, use sorted(), or start "
        "all with the same number in PYTHONHASHSEED; "
    )
