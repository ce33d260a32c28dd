"""Profiles: named sets of faults, with a rate for each kind.

A rate is the number of faults per minute of simulated time. Shares are fractions of all messages. Each run omits some
of the kinds, because a frequent fault can hide the effects of others.
"""

import msgspec

CONNECTIVITY = {
    "cut link": 12.0,
    "one-way cut": 8.0,
    "isolated node": 8.0,
    "isolated leader": 6.0,
    "split": 6.0,
    "bridge": 4.0,
    "flapping link": 4.0,
    "slow link": 8.0,
    "client disconnected": 12.0,
}
CRASHES = {
    "crash": 12.0,
    "leader crash": 8.0,
    "crash of all": 3.0,
    "crash at an operation": 16.0,
    "crash at a message": 12.0,
    "crash in recovery": 8.0,
    "kill": 8.0,
    "restart": 6.0,
    "pause": 10.0,
}
DISKS = {
    "write error": 4.0,
    "sync error": 6.0,
    "read error": 2.0,
    "full disk": 8.0,
    "slow disk": 10.0,
    "stalled disk": 6.0,
    "written back": 8.0,
}
CLOCKS = {"clock jump": 16.0, "clock drift": 16.0, "slow leader isolated": 8.0}
WALL_CLOCKS = {"clock jump": 20.0, "leader clock jump": 15.0, "frozen clock": 15.0, "all clocks jump": 4.0}
STATE_MACHINE_FAULTS = {"slow apply": 4.0, "out of memory": 2.0}
LOSSES = {"wiped node": 2.0, "bit rot": 2.0}
MEMBERS = {"member added": 6.0, "member removed": 4.0, "member replaced": 3.0, "leader transfer": 6.0, "campaign": 2.0}
MAINTENANCE = {"snapshot": 5.0, "snapshot sent": 4.0, "compaction": 4.0, "session ended": 2.0}

SLOW_SETTINGS: dict[str, object] = {
    "election_timeout": 1.0,
    "max_append_bytes": 1 << 20,
    "snapshot_lag_threshold": 1000,
    "snapshot_every_bytes": 2 << 20,
}
"""Settings for slow links and disks: the defaults, instead of the short times and small sizes of simulated clusters."""

SICK_SETTINGS = SLOW_SETTINGS | {"call_timeout": 10.0, "log_keep_entries": 1000, "snapshot_every_entries": 100}
SICK_KINDS = (
    "lasting slow disk", "hung disk", "starvation", "lasting slow apply", "stuck apply", "stuck snapshot",
    "loss by size", "lasting slow links",
)  # fmt: skip


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The faults and conditions of one profile."""

    summary: str
    rates: dict[str, float] = {}
    sizes: tuple[int, ...] = (1, 3, 3, 3, 3, 3, 5, 5, 7)
    """The numbers of first members that a run chooses from."""
    loss: float = 0.0
    """Maximum share of Raft messages that are lost."""
    duplicate: float = 0.0
    reorder: float = 0.0
    breaks: float = 0.0
    """Maximum share of sends that break their connection."""
    delay: float = 0.002
    """Maximum delay of a message, in seconds."""
    round_trip: tuple[float, float] | None = None
    """Round-trip time between nodes in seconds (minimum, maximum), for the whole run."""
    bandwidth: tuple[float, float] | None = None
    """Bandwidth between nodes in Mbit/s."""
    sync_time: tuple[float, float] | None = None
    """Longest sync of slow disks in seconds."""
    drift: float = 1.0
    """Maximum drift between two clocks, relative to `Config.lease_drift_max`. Lease reads are only safe up to 1."""
    settings: dict[str, object] = {}
    """Fields of `Config` that replace the ones drawn from the seed."""
    keeps_leader: bool = False
    """Whether no fault of this profile is a reason for an election."""
    local_clients: bool = False
    """Whether each node has an additional client that knows only this node, like a program on the same host."""
    stale_share: float = 0.0
    """Share of the queries that are stale reads."""
    has_member_list: bool = False
    """Whether all nodes are started with one member list, and get their ids from the cluster."""
    has_bursts: bool = False
    """Whether disks are fast, and each fault comes at the end of a burst of commands."""
    has_sick_minority: bool = False
    """Whether a minority gets faults of `SICK_KINDS` in a single round. Each kind in `rates` then happens once."""
    migrates: bool = False
    """Whether each rollout brings a later version of the state machine, while there is one."""
    restart_delay: tuple[float, float] = (0.05, 2.5)
    """Seconds (minimum, maximum) until a stopped node is restarted."""
    corrupts_tail: bool = False
    """Whether bits may also flip in data that no later write has confirmed."""
    expected_loss: str = ""
    """Known data loss or stale reads that this profile demonstrates. They are reported, but do not fail the run."""
    may_violate: frozenset[str] = frozenset()
    """The rules that this may violate."""


def _scaled(rates: dict[str, float], factor: float) -> dict[str, float]:
    return {kind: rate * factor for kind, rate in rates.items()}


_ROLLOUTS = Profile(
    summary="rolling deploys without a pause, aborted or taken back, while nodes, links and members change",
    rates={"rollout": 16.0, "rollback": 8.0, "all replaced": 6.0, "crash": 4.0, "kill": 4.0, "crash of all": 2.0}
    | {"crash at an operation": 6.0, "crash at a message": 4.0, "restart": 3.0, "pause": 2.0}
    | {"fault in a switch": 15.0}
    | {"cut link": 4.0, "isolated node": 4.0, "isolated leader": 4.0, "split": 2.0, "slow link": 3.0}
    | {"slow apply": 4.0, "slow disk": 4.0, "snapshot": 3.0, "snapshot sent": 2.0, "leader transfer": 4.0}
    | {"learner added": 4.0, "member added": 2.0, "member removed": 3.0, "member left running": 1.0},
    sizes=(1, 2, 3, 3, 3, 4, 5),
    loss=0.03,
    breaks=0.001,
    restart_delay=(0.02, 0.8),
    local_clients=True,
    stale_share=0.4,
    settings={"rolling_deploys": True, "digest_interval": 0.5},
)

PROFILES: dict[str, Profile] = {
    "calm": Profile(summary="no faults", rates=MAINTENANCE, keeps_leader=True),
    "network": Profile(
        summary="lost, repeated and late messages; links that are cut, one-way, flapping or slow",
        rates=CONNECTIVITY | MAINTENANCE,
        loss=0.1,
        duplicate=0.1,
        reorder=0.2,
        breaks=0.003,
        delay=0.03,
    ),
    "crashes": Profile(
        summary="power loss at any write, sync or message, and during recovery; kills, restarts, pauses",
        rates=CRASHES | MAINTENANCE,
        loss=0.02,
    ),
    "restarts": Profile(
        summary="processes restart within milliseconds on slow links, so messages arrive after their sender ended",
        rates={
            "crash loop": 60.0,
            "slow link": 6.0,
            "stalled connection": 20.0,
            "kill": 10.0,
            "isolated leader": 4.0,
        },
        delay=0.01,
        local_clients=True,
        restart_delay=(0.001, 0.05),
    ),
    "rebuilds": Profile(
        summary="new clusters at the same addresses, without data or from a backup, while clients keep running",
        local_clients=True,
        rates={"cluster recreated": 20.0, "cluster restored": 8.0, "crash": 4.0, "slow link": 4.0},
        loss=0.02,
    ),
    "lost disks": Profile(
        summary="two of three nodes lose their disks, and the third has all data but starts late",
        rates={"two disks lost": 20.0, "crash": 4.0, "slow link": 4.0},
        loss=0.02,
    ),
    "old volumes": Profile(
        summary="volumes are put back from disk snapshots, and then a member returns with the writes that they lack",
        rates={"volumes put back": 30.0, "cut link": 6.0, "slow link": 6.0, "isolated leader": 4.0, "pause": 4.0}
        | {"leader transfer": 4.0, "snapshot": 5.0},
        sizes=(3, 3, 3, 5),
        loss=0.03,
        reorder=0.1,
        restart_delay=(0.05, 0.5),
    ),
    "removals": Profile(
        summary="members are removed, but keep running",
        rates={"member added": 20.0, "member left running": 12.0, "crash": 4.0, "cut link": 6.0},
        loss=0.02,
    ),
    "comparisons": Profile(
        summary="frequent comparison of all replicas' digests, also while disks are slow",
        rates={"slow disk": 20.0, "stalled disk": 6.0, "slow link": 6.0, "isolated leader": 3.0} | MAINTENANCE,
        loss=0.02,
        settings={"digest_interval": 0.1},
    ),
    "disk": Profile(
        summary="disks that fail, fill up, slow down, stall or flip bits",
        rates=DISKS | {"bit rot": 2.0, "crash": 3.0, "kill": 3.0, "crash at an operation": 3.0} | MAINTENANCE,
    ),
    "corrupt snapshots": Profile(
        summary="a byte of a snapshot flips, and the node gets the state again while nodes crash and members change",
        rates={"corrupt snapshot": 40.0, "crash at an operation": 16.0, "crash": 6.0, "kill": 6.0, "restart": 6.0}
        | {"cut link": 6.0, "member added": 3.0, "leader transfer": 4.0, "snapshot": 20.0},
        sizes=(3, 3, 3, 5),
        loss=0.02,
        restart_delay=(0.05, 1.0),
    ),
    "failed syncs": Profile(
        summary="failed syncs, followed by an immediate restart and a later power loss",
        rates={"sync error, then crash": 60.0, "kill": 6.0, "crash": 6.0} | MAINTENANCE,
        restart_delay=(0.001, 0.5),
    ),
    "clocks": Profile(
        summary="wall clocks that jump, clocks that drift up to the limit of lease reads, paused processes",
        rates=CLOCKS | {"pause": 6.0, "isolated leader": 4.0, "slow link": 3.0, "crash": 2.0} | MAINTENANCE,
        loss=0.02,
    ),
    "wall clocks": Profile(
        summary="wall clocks that jump, are frozen, or are wrong on all nodes, and nothing else",
        rates=WALL_CLOCKS | MAINTENANCE,
        keeps_leader=True,
    ),
    "membership": Profile(
        summary="membership changes and leadership transfers while links and nodes fail",
        rates=_scaled(MEMBERS, 2.0)
        | {"crash": 6.0, "cut link": 6.0, "isolated leader": 6.0, "wiped node": 2.0}
        | MAINTENANCE,
        loss=0.03,
    ),
    "scaling": Profile(
        summary="one member list for all nodes: it grows and shrinks, volumes are lost, others claim a name",
        rates={"list grown": 30.0, "list shrunk": 20.0, "volume lost": 30.0, "volumes detached": 8.0, "intruder": 15.0}
        | {"crash": 6.0, "leader crash": 4.0, "crash at an operation": 8.0, "kill": 4.0, "pause": 4.0}
        | {"cut link": 6.0, "one-way cut": 4.0, "isolated node": 6.0, "isolated leader": 4.0, "split": 4.0}
        | {"slow link": 4.0, "snapshot": 5.0},
        loss=0.03,
        restart_delay=(0.05, 1.5),
        has_member_list=True,
    ),
    "bursts": Profile(
        summary="faults during bursts of commands, while the members that the quorum does not need lack entries",
        rates={"leader crash": 20.0, "isolated leader": 10.0, "crash": 10.0, "cut link": 10.0, "stalled disk": 6.0}
        | {"snapshot": 10.0, "snapshot sent": 6.0, "restart": 6.0, "member left running": 4.0}
        | _scaled(MEMBERS, 2.0),
        loss=0.02,
        delay=0.0,
        has_bursts=True,
    ),
    "backups": Profile(
        summary="backups at any moment: during snapshots and replays, on members that lag, on deposed leaders",
        rates={"snapshot": 120.0, "kill": 8.0, "crash of all": 3.0, "slow apply": 10.0, "slow disk": 6.0}
        | {"isolated leader": 8.0, "cut link": 6.0, "pause": 6.0, "snapshot sent": 4.0, "out of memory": 2.0},
        loss=0.02,
    ),
    "upgrade": Profile(
        summary="rolling restarts, including an upgrade of the state machine",
        rates={"rolling restart": 4.0, "rolling upgrade": 6.0, "crash": 2.0, "cut link": 2.0, "snapshot sent": 8.0}
        | MAINTENANCE,
        loss=0.02,
    ),
    "deploys": Profile(
        summary="deploys of harmless and harmful edits, with crashes and new members in between",
        rates={"harmless deploy": 20.0, "harmful deploy": 20.0, "crash": 6.0, "kill": 4.0, "crash of all": 3.0}
        | {"crash at an operation": 6.0, "cut link": 4.0, "slow apply": 6.0, "member added": 3.0, "snapshot": 3.0},
        loss=0.02,
        restart_delay=(0.05, 1.0),
        settings={"rolling_deploys": False},
    ),
    "rollouts": _ROLLOUTS,
    "migrations": msgspec.structs.replace(
        _ROLLOUTS,
        summary="the faults of rollouts, with deploys that migrate the state or add scripts to its tables",
        sizes=(1, 2, 3, 3, 3, 3, 3, 5),  # most have room for a pre-copy
        migrates=True,
    ),
    "high latency": Profile(
        summary="round-trip times of up to one second between nodes, and leaders that crash",
        rates={"leader crash": 3.0, "leader transfer": 3.0},
        round_trip=(0.001, 1.0),
        settings=SLOW_SETTINGS,
    ),
    "low bandwidth": Profile(
        summary="links of 0.25 to 10 Mbit/s that are always busy",
        rates={"snapshot sent": 4.0, "crash": 3.0},
        round_trip=(0.001, 0.2),
        bandwidth=(0.25, 10.0),
        settings=SLOW_SETTINGS,
    ),
    "slow disk": Profile(
        summary="syncs of up to five seconds on one node, on all nodes, or on changing ones",
        rates={"leader crash": 2.0},
        sync_time=(0.001, 5.0),
        # With a shorter log, a slow follower gets only snapshots, and cannot answer its own clients in time.
        settings=SLOW_SETTINGS | {"log_keep_entries": 1000},
    ),
    "sick minority": Profile(
        summary="a minority stays slow or stuck, and the others have to serve as if it were dead",
        sizes=(3, 3, 5),
        has_sick_minority=True,
        settings=SICK_SETTINGS,
    ),
    "sick rollouts": Profile(
        summary="a rolling deploy while a minority stays slow or stuck",
        rates={"rollout": 2.0},
        sizes=(3, 3, 5),
        has_sick_minority=True,
        restart_delay=(0.02, 0.8),
        settings=SICK_SETTINGS | {"rolling_deploys": True},
    ),
    "chaos": Profile(
        summary="many kinds of faults together",
        rates=_scaled(CONNECTIVITY, 0.175)
        | _scaled(CRASHES, 0.2)
        | _scaled(DISKS, 0.2)
        | _scaled(CLOCKS, 0.2)
        | _scaled(MEMBERS, 0.4)
        | STATE_MACHINE_FAULTS
        | LOSSES
        | MAINTENANCE
        | {"rolling restart": 1.0, "rolling upgrade": 1.0},
        loss=0.05,
        duplicate=0.05,
        reorder=0.1,
        breaks=0.002,
        delay=0.01,
    ),
    "drift": Profile(
        summary="clocks drift twelve times as far as lease reads allow",
        rates={"slow leader isolated": 20.0, "clock drift": 10.0},
        drift=12.0,
        expected_loss="lease reads may be stale, as an isolated leader with a slow clock still trusts its lease",
        may_violate=frozenset({"linearizability"}),
    ),
    "corrupt tail": Profile(
        summary="bits also flip in the last group of a crashed log, which no later write has confirmed",
        rates={"bit rot": 20.0, "crash of all": 6.0, "crash": 8.0} | MAINTENANCE,
        corrupts_tail=True,
        expected_loss="a corrupt disk may lose entries of the last group, because they look like a torn write",
        may_violate=frozenset({
            "persistent state", "exactly once", "fresh reads", "leader completeness", "linearizability",
            "log matching", "state-machine safety", "complete backups",
        }),
    ),
}  # fmt: skip
"""The profiles by name, from mild to those with known data loss."""

GROUPS: dict[str, tuple[str, ...]] = {"all": tuple(PROFILES)}
"""Names for several profiles, which are used in turn."""
