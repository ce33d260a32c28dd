"""Known bugs of the reads that a client confirms by itself. The linearizability check has to see each of them."""

from octopii.sim import SimulationFailed
from octopii.wire.requests import Done
from tests.mutants.planting import Mutant, planted
from tests.sim.witnesses import WitnessedSimulation

SEEDS = 40


def skip_the_confirmation(right):
    return lambda check, witness, reply: check.awaited.clear()


def confirm_a_former_leader(right):
    terms = {}

    def tell_term(node, request):
        term = right(node, request).index or terms.get((id(node), request.leader), 0)
        terms[id(node), request.leader] = term
        return Done(request.request_id, term)

    return tell_term


MUTANTS = [
    Mutant(name, 10, f"octopii.{target}", build, profile="network", simulation=WitnessedSimulation)
    for name, target, build in [
        ("a client skips the confirmation", "client.core.witnesses:WitnessCheck.on_reply", skip_the_confirmation),
        ("a witness confirms a former leader", "replica.replica:tell_term", confirm_a_former_leader),
    ]
]


def first_failure(mutant):
    """Return the first seed whose history is not linearizable with a bug, or None."""
    for seed in range(SEEDS):
        try:
            with planted(mutant):
                mutant.simulation(seed=seed, profile=mutant.profile).run()
        except SimulationFailed as failure:
            if failure.rule == "linearizability":
                mutant.simulation(seed=seed, profile=mutant.profile).run()  # it passes without the bug
                return f"seed {seed}: {failure.rule}"
    return None
