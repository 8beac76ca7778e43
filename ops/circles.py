#!/usr/bin/env python3
"""Fails if Rust modules that are not parent and child import each other, however indirectly.

    ops/circles.py [CRATE FOLDER ...]

A module counts together with its children, so `a::x -> b` and `b::y -> a` are a circle. An import
counts for the module that defines the item, whoever re-exports it. Tests are left out. Between
crates Cargo allows no circle anyway.

To cut a circle, move what both sides need to their parent or to a module of its own.
"""
import collections
import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parents[1]
# Comments, strings and characters.
NO_CODE = re.compile(
    r"""//[^\n]*|/\*.*?\*/|\bb?r(\#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.[^']*|[^'\\])'""", re.S
)
FOR_TESTS = re.compile(r"#\[cfg\((test|all\(test[^\]]*)\)\]")
ITEM = re.compile(
    r"\s*(#\[[^\]]*\]\s*)*(pub(\([^)]*\))?\s+)?(async|fn|impl|struct|mod|use|const|type|enum|static)\b"
)
USE = re.compile(r"\buse\s+([^;]+);")
PATH = re.compile(r"(?<![\w:])\w+(::\w+)+")
# Re-exports of re-exports are followed this far.
DEPTH_MAX = 8
# Names that are shown for each import in a circle.
SHOWN_MAX = 12


def blank(text):
    """Replaces a text with spaces, preserving line numbers."""
    return re.sub(r"[^\n]", " ", text)


def without(code, begin, end):
    return code[:begin] + blank(code[begin:end]) + code[end:]


def end_of(code, at):
    """The end of the item, statement or field that begins at a place."""
    ends, depth = ";" if ITEM.match(code, at) else ";,", 0
    for found in re.compile(r"[][(){};,]").finditer(code, at):
        sign = found[0]
        depth += (sign in "([{") - (sign in ")]}")
        if depth < 0:
            return found.start()
        if depth == 0 and sign in ends + "}":
            return found.end()
    return len(code)


def code_of(path):
    """A file without comments, strings and what is only compiled for tests."""
    code = NO_CODE.sub(lambda found: blank(found[0]), path.read_text())
    if "#![cfg(test)]" in code:
        return ""
    while found := FOR_TESTS.search(code):
        code = without(code, found.start(), end_of(code, found.end()))
    return code


def imported(tree, prefix=()):
    """Each path in `a::{b, c::d as e}`, with the name that it gets."""
    parts, depth = [""], 0
    for sign in tree:
        depth += (sign == "{") - (sign == "}")
        if sign == "," and depth == 0:
            parts.append("")
        else:
            parts[-1] += sign
    for part in filter(str.strip, parts):
        head, brace, rest = part.partition("{")
        head, _, alias = head.partition(" as ")
        path = prefix + tuple(re.findall(r"\w+|\*", head))
        if brace:
            yield from imported(rest[: rest.rindex("}")], path)
        else:
            path = path[:-1] if len(path) > 1 and path[-1] == "self" else path
            yield path, alias.strip() or path[-1]


class Crate:
    """Modules are tuples of names; the crate itself is `()`."""

    def __init__(self, root):
        self.files, self.aliases, self.mentions = {}, collections.defaultdict(dict), []
        self.read((), root, code_of(root), root.parent)

    def read(self, module, file, code, folder):
        self.files[module] = file
        while found := re.search(r"\bmod (\w+)\s*\{", code):
            end = end_of(code, found.start())
            inner = blank(code[: found.end()]) + code[found.end() : end - 1]
            self.read((*module, found[1]), file, inner, folder / found[1])
            code = without(code, found.start(), end)
        for name in re.findall(r"\bmod (\w+);", code):
            child = folder / f"{name}.rs"
            child = child if child.exists() else folder / name / "mod.rs"
            self.read((*module, name), child, code_of(child), folder / name)
        for found in USE.finditer(code):
            for path, name in imported(found[1]):
                self.aliases[module][name] = path
                self.mentions.append((module, path))
        code = re.sub(r"\buse\s+[^;]+;|pub\(in [^)]*\)", " ", code)
        self.mentions += [(module, tuple(found[0].split("::"))) for found in PATH.finditer(code)]

    def resolve(self, module, path, depth=0):
        """Returns the module that defines what a path names, and the rest of the path; `None` if
        that is in another crate, or is a name in the module itself."""
        for at, name in enumerate(path):
            alias = self.aliases[module].get(name)
            if name in ("crate", "super", "self"):
                module = {"crate": (), "super": module[:-1], "self": module}[name]
            elif (*module, name) in self.files:
                module = (*module, name)
            elif alias and name != "*" and depth < DEPTH_MAX:
                return self.resolve(module, alias + path[at + 1 :], depth + 1)
            else:
                return (module, path[at:]) if at else None
        return module, ()

    def imports(self):
        """For each pair of siblings, the modules below the first that name items of the second."""
        found = collections.defaultdict(set)
        for module, path in self.mentions:
            other, rest = self.resolve(module, path) or (module, ())
            common = next((at for at, (a, b) in enumerate(zip(module, other)) if a != b), None)
            if common is not None:
                item = "::".join(other[common + 1 :] + rest[:1]) or other[-1]
                found[module[: common + 1], other[: common + 1]].add((module, item))
        return found


def circles(pairs):
    """Finds the sets of modules in which each can reach all the others."""
    after = collections.defaultdict(set)
    for first, second in pairs:
        after[first].add(second)

    def reached(start):
        seen, todo = set(), [start]
        while todo:
            new = after.get(todo.pop(), set()) - seen
            seen |= new
            todo += new
        return seen

    reach = {module: reached(module) for module in after}
    return {
        frozenset(other for other in others if module in reach.get(other, ()))
        for module, others in reach.items()
        if module in others
    }


def main():
    listed = re.search(r"^members = \[(.*?)\]", (ROOT / "Cargo.toml").read_text(), re.M | re.S)
    members = re.findall(r'"(.+?)"', listed[1])
    count = 0
    for member in sys.argv[1:] or members:
        roots = [ROOT / member / "src" / name for name in ("lib.rs", "main.rs")]
        imports = Crate(next(root for root in roots if root.exists())).imports()
        for circle in sorted(circles(imports), key=sorted):
            count += 1
            print(f"{member}: a circle of {', '.join(sorted(map('::'.join, circle)))}")
            for (first, second), names in sorted(imports.items()):
                if first in circle and second in circle:
                    where = lambda module: "::".join(module[len(first) - 1 :])
                    shown = [f"{item} in {where(module)}" for module, item in sorted(names)]
                    more = len(shown) - SHOWN_MAX
                    said = ", ".join(shown[:SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
                    print(f"  {first[-1]} -> {second[-1]}: {said}")
    if count:
        sys.exit(f"{count} circles between modules; how to cut them is at the top of ops/circles.py")


if __name__ == "__main__":
    main()
