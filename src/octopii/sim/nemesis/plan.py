"""The plan of one seed: the cluster, its settings, and every fault with its time, drawn before the run starts.

A plan is data, so the plan of a failed run can be reduced to fewer nodes, fewer faults and less time. A fault does not
name the affected node, because the nodes at that time are not known yet. It has a number from 0 to 1 that selects one
of them later.
"""

import random

import msgspec

from octopii.errors import ConfigError
from octopii.sim.nemesis.profiles import GROUPS, PROFILES, SICK_KINDS, Profile
from octopii.sim.nemesis.slow_conditions import SlowConditions, draw_conditions

KIB = 1024

ROUND_SECONDS = (6.0, 14.0)
"""Duration (minimum, maximum) of a round of faults in simulated seconds: enough for a few elections and restarts."""

SICK_ROUND_SECONDS = 22.0
ONSET_SECONDS = (3.0, 6.0)
"""When nodes fall sick. Calls are measured before that, and again from ten seconds after it to the end of the round."""

SICK_ROLLOUT_SECONDS = 10.0
"""Maximum time from the last sickness to a rollout. A later sickness could hit the last voter with the active program,
whose death would stop the service too."""

MAX_MEMBERS = 7

OMIT_KIND_PROBABILITY = 0.3
"""Probability that a run omits a kind of fault of its profile."""

_RESULT_CHECKS = {5: "receipts", 6: "majority"}
"""By the seed modulo 7. The other seeds have the default."""

SEED_NAMES = {"corrupt tail": "rot"}
"""Former names of profiles. The random numbers of a plan depend on them, so that each seed keeps its plan."""


class Fault(msgspec.Struct, frozen=True, kw_only=True):
    """One planned fault. Times are in seconds from the start of its round."""

    number: int
    """Identifies the fault in this plan."""
    round: int
    at: float
    kind: str
    lasts: float
    pick: float
    """Selects the affected node (0 to 1)."""
    amount: float
    """Severity (0 to 1)."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The plan of one run."""

    seed: int
    profile_name: str
    members: int
    clients: int
    pause: float
    """Average time between two calls of a client, in seconds."""
    rounds: tuple[float, ...]
    """Duration of each round of faults, in seconds."""
    loss: float
    duplicate: float
    reorder: float
    breaks: float
    delay: float
    settings: dict[str, object]
    faults: tuple[Fault, ...]
    slow: SlowConditions | None = None

    @property
    def profile(self) -> Profile:
        """The profile of this plan."""
        return PROFILES[self.profile_name]


def resolve_profile(name: str, seed: int) -> str:
    """Return the name of a profile. A group selects one of its profiles by seed. Raises `ConfigError`."""
    if name in GROUPS:
        members = GROUPS[name]
        return members[seed % len(members)]
    name = name if name in PROFILES else name.replace("-", " ")  # "slow-disk" needs no quotes in a shell
    if name not in PROFILES:
        raise ConfigError(f"unknown profile {name!r}; choose one of {', '.join([*PROFILES, *GROUPS])}")
    return name


def create_plan(
    seed: int,
    profile_name: str,
    *,
    members: int | None = None,
    seconds: float | None = None,
    faults: frozenset[int] | None = None,
) -> Plan:
    """Draw the plan of a seed. `members`, `seconds` (of all rounds) and `faults` (by number) reduce it."""
    name = resolve_profile(profile_name, seed)
    profile = PROFILES[name]
    rng = random.Random(f"plan {seed} {SEED_NAMES.get(name, name)}")
    drawn_members = rng.choice(profile.sizes)
    rounds = tuple(rng.uniform(*ROUND_SECONDS) for _ in range(rng.choice((1, 1, 1, 2))))
    by_seed = {"rolling_deploys": seed % 3 == 2, "result_checks": _RESULT_CHECKS.get(seed % 7)}
    plan = Plan(
        seed=seed,
        profile_name=name,
        members=drawn_members,
        clients=rng.randint(1, 4),
        pause=rng.choice((0.05, 0.1, 0.2, 0.5)),
        rounds=rounds,
        loss=rng.choice((0.0, 0.3, 1.0)) * profile.loss,
        duplicate=rng.choice((0.0, 0.3, 1.0)) * profile.duplicate,
        reorder=rng.choice((0.0, 0.3, 1.0)) * profile.reorder,
        breaks=rng.choice((0.0, 0.3, 1.0)) * profile.breaks,
        delay=0.0005 + rng.choice((0.1, 0.3, 1.0)) * profile.delay,
        settings=_settings(rng) | by_seed | profile.settings,
        faults=_faults(rng, profile, rounds),
        slow=draw_conditions(random.Random(f"slow {seed} {name}"), profile),
    )
    if profile.has_sick_minority:
        # One hold of commands must not fill most of the time in which calls are measured.
        length = SICK_ROUND_SECONDS + (SICK_ROLLOUT_SECONDS if "rollout" in profile.rates else 0.0)
        pause = 4 * plan.pause  # the round is long, and its checks make calls too
        plan = msgspec.structs.replace(plan, pause=pause, rounds=(length,), faults=_lasting_faults(rng, plan, length))
    if members is not None:
        if not 1 <= members <= MAX_MEMBERS:
            raise ConfigError(f"members must be from 1 to {MAX_MEMBERS}, not {members}")
        plan = msgspec.structs.replace(plan, members=members)
    if seconds is not None:
        if not seconds >= 0:
            raise ConfigError(f"seconds must be 0 or more, not {seconds:g}", field="seconds")
        plan = _shorten(plan, seconds)
    if faults is not None:
        plan = msgspec.structs.replace(plan, faults=tuple(fault for fault in plan.faults if fault.number in faults))
    return plan


def _shorten(plan: Plan, seconds: float) -> Plan:
    rounds: list[float] = []
    for length in plan.rounds:
        if sum(rounds) + length >= seconds:
            rounds.append(seconds - sum(rounds))
            break
        rounds.append(length)
    kept = tuple(fault for fault in plan.faults if fault.round < len(rounds) and fault.at <= rounds[fault.round])
    return msgspec.structs.replace(plan, rounds=tuple(rounds), faults=kept)


def _settings(rng: random.Random) -> dict[str, object]:
    return {
        "snapshot_every_entries": rng.choice((5, 10, 30, 1000)),
        "log_keep_entries": rng.choice((0, 0, 3, 20)),
        "snapshot_lag_threshold": rng.choice((5, 20, 1000)),
        "compact_interval": rng.choice((0.5, 2.0, 60.0)),
        "entry_cache_bytes": rng.choice((0, 200, 16 * KIB)),
        "max_append_bytes": rng.choice((1, 200, 8 * KIB)),
    }


def _lasting_faults(rng: random.Random, plan: Plan, seconds: float) -> tuple[Fault, ...]:
    kinds = rng.choices(SICK_KINDS, k=rng.randint(1, plan.members // 2))
    drawn = [(rng.uniform(*ONSET_SECONDS), kind) for kind in kinds]
    drawn += [(max(drawn)[0] + rng.uniform(0, SICK_ROLLOUT_SECONDS), kind) for kind in plan.profile.rates]
    return tuple(
        Fault(number=n, round=0, at=at, kind=kind, lasts=seconds - at, pick=rng.random(), amount=rng.random())
        for n, (at, kind) in enumerate(sorted(drawn))
    )


def _faults(rng: random.Random, profile: Profile, rounds: tuple[float, ...]) -> tuple[Fault, ...]:
    kinds = {kind: rate for kind, rate in profile.rates.items() if rng.random() >= OMIT_KIND_PROBABILITY}
    drawn = []
    for number, seconds in enumerate(rounds):
        for kind, rate in kinds.items():
            at = rng.expovariate(rate / 60)
            while at < seconds:
                lasts = min(rng.choice((0.05, 0.3, 1.0, 2.0)) * rng.uniform(0.5, 2.0), seconds - at)
                drawn.append((number, at, kind, lasts, rng.random(), rng.random()))
                at += rng.expovariate(rate / 60)
    drawn.sort()
    return tuple(
        Fault(number=count, round=number, at=at, kind=kind, lasts=lasts, pick=pick, amount=amount)
        for count, (number, at, kind, lasts, pick, amount) in enumerate(drawn)
    )
