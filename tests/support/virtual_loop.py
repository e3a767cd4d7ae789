"""An event loop with a virtual clock."""

import asyncio


class VirtualLoop(asyncio.SelectorEventLoop):
    """Jumps to its next timer instead of waiting."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self._selector.select = self._jump  # type: ignore[attr-defined]

    def _jump(self, timeout_s: float) -> list[object]:
        self.now_s += timeout_s + 1e-6
        return []

    def time(self) -> float:
        return self.now_s
