"""Run a node in a program that does not use asyncio. The node runs on its own threads, and its methods block."""

from octopii import Config, OctopiiRuntime, OutcomeUnknown


def main() -> None:
    """Start a node, write a value and read it."""
    config = Config(members=["127.0.0.1:5011"], bind_addr="127.0.0.1:5011", data_dir="settings-data")
    with OctopiiRuntime() as runtime, runtime.node(config) as node:
        try:
            node.kv.put("colour", "green", timeout=5.0)
        except OutcomeUnknown:
            print("the write may have been applied: read the value before you repeat it")
        if item := node.kv.get("colour"):
            print(item.value)


if __name__ == "__main__":
    main()
