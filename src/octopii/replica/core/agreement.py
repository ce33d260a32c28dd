"""How far the state of this node is known to be the leader's. `integrity/receipts.py` writes it, and calls ask it."""

import math

import msgspec

from octopii.replica.apply.receipts import Contradiction, ReceiptState


class Agreement(msgspec.Struct):
    """What the receipts say about the applied state."""

    receipts: ReceiptState = ReceiptState()
    contradiction: Contradiction | None = None
    agreed_index: float = math.inf
    """Callers may learn the state up to this entry; infinite if they may learn all that is applied."""
    awaited_index: int = 0
    """What is read from the state now has to wait until `agreed_index` is this entry; 0 if it need not wait."""
