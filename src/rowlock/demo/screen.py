"""What the demo prints: in colour on a terminal, as plain lines elsewhere."""

import time

from rich.console import Console
from rich.markup import escape


class Screen:
    """Prints lines, most of them with the time since the start."""

    def __init__(self) -> None:
        self._console = Console(highlight=False, soft_wrap=True)
        self._begun = time.monotonic()

    @property
    def seconds(self) -> float:
        """The time since the start."""
        return time.monotonic() - self._begun

    def title(self, text: str, more: str) -> None:
        """Print the first line."""
        self._console.print(f"[bold]{escape(text)}[/bold][dim]: {escape(more)}[/dim]")

    def heading(self, text: str) -> None:
        """Print a heading."""
        self._console.print(f"\n[bold]{escape(text)}[/bold]")

    def happened(self, text: str, style: str = "none") -> None:
        """Print what has just happened."""
        self._console.print(f"[dim]{self.seconds:5.1f} s[/dim]  [{style}]{escape(text)}[/{style}]")

    def proof(self, passed: bool, claim: str, shown: str) -> None:
        """Print the result of a final check."""
        colour, mark = ("green", "ok    ") if passed else ("bold red", "FAILED")
        self._console.print(f"  [{colour}]{mark}[/{colour}]  {escape(claim.ljust(40))}  [dim]{escape(shown)}[/dim]")

    def text(self, text: str) -> None:
        """Print a plain line."""
        self._console.print(escape(text))
