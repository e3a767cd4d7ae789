"""A sample of mutmut's mutants. A mutant replaces one function in the memory of a process, and never touches a file."""

import ast
import difflib
import hashlib
import importlib
import inspect
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mutmut.configuration import config
from mutmut.mutation.file_mutation import create_mutations

FILES = [file for path in config().source_paths for file in (sorted(path.glob("*.py")) if path.is_dir() else [path])]


@dataclass(frozen=True)
class Mutant:
    file: Path
    function: str
    """`name` or `Class.name`."""
    lines: range
    """A test that runs none of these lines cannot notice the change."""
    original: str
    mutated: str

    @property
    def place(self) -> str:
        return f"{self.file}:{self.function}"

    @property
    def change(self) -> str:
        """The changed lines, as `old => new`. A line that the function repeats gets its number among the repeats."""
        old, new = ([line.strip() for line in text.splitlines()] for text in (self.original, self.mutated))
        edits = [edit for edit in difflib.SequenceMatcher(None, old, new).get_opcodes() if edit[0] != "equal"]
        (_, start, _, new_start, _), (_, _, end, _, new_end) = edits[0], edits[-1]
        number = f" ({old[: start + 1].count(old[start])})" if old.count(old[start]) > 1 else ""
        return f"{' '.join(old[start:end])} => {' '.join(new[new_start:new_end])}{number}"

    @property
    def diff(self) -> str:
        return "\n".join([*difflib.unified_diff(self.original.splitlines(), self.mutated.splitlines(), n=2)][3:])

    def apply(self) -> None:
        """Change the function object itself, because other modules and tables refer to it."""
        module = importlib.import_module(".".join(self.file.with_suffix("").parts))
        owner, _, name = self.function.rpartition(".")
        scope = dict(vars(module))
        # Only in a class does `super()` compile to the same closure.
        exec(f"from __future__ import annotations\nclass Mutated:\n{textwrap.indent(self.mutated, '    ')}", scope)
        old, new = _function(getattr(module, owner, module), name), _function(scope["Mutated"], name)
        old.__code__, old.__defaults__, old.__kwdefaults__ = new.__code__, new.__defaults__, new.__kwdefaults__


def sample(count: int, seed: int, pattern: str) -> tuple[list[Mutant], int]:
    """Return a sample of the mutants whose place contains `pattern`, and the number of these mutants.

    The sample has the smallest hashes of the changed text, so an edit elsewhere leaves a mutant in it.
    """
    found = []
    for file in FILES:
        # mutmut skips properties, because its own runner cannot replace them.
        text = file.read_text().replace("@property", "@staticmethod")
        module, mutations, *_ = create_mutations(str(file), text)
        statements = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.stmt)]
        code, source = module.code_for_node, text.splitlines()
        for mutation in mutations:
            span = mutation.source_span
            around = [each for each in statements if each.lineno <= span.start_line <= (each.end_lineno or 0)]
            outermost = around[: 2 if isinstance(around[0], ast.ClassDef) else 1]
            function = ".".join(getattr(each, "name", "") for each in outermost)
            if not isinstance(outermost[-1], ast.FunctionDef) or pattern not in f"{file}:{function}":
                continue
            message = getattr(around[-1], "msg", None)
            if message and (span.start_line, span.start_column) >= (message.lineno, message.col_offset):
                continue  # the message of an assertion is a comment
            is_default_argument = isinstance(around[-1], ast.FunctionDef)
            last = (is_default_argument and around[-1].end_lineno) or span.end_line
            lines = range(around[-1].lineno, last + 1)
            name = f"{seed} {function} {source[span.start_line - 1]} {span.start_column} {code(mutation.mutated_node)}"
            found.append((hashlib.sha256(name.encode()).digest(), file, function, lines, code, mutation))
    mutants = []
    for _, file, function, lines, code, mutation in sorted(found, key=lambda each: each[0])[:count]:
        original = mutation.contained_by_top_level_function
        mutated = original.deep_replace(mutation.original_node, mutation.mutated_node)
        mutants.append(Mutant(file, function, lines, code(original), code(mutated)))
    return mutants, len(found)


def _function(owner: object, name: str) -> Any:
    member = vars(owner)[name]
    return member.fget if isinstance(member, property) else inspect.unwrap(member)
