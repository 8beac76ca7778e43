#!/usr/bin/env python3
"""Writes a real PostgreSQL's answers into recorded.txt, below each statement.

    PGHOST=127.0.0.1 PGUSER=postgres node/sql/src/postgres/tests/record.py

The first paragraph of the file goes before every statement. To add a statement, add a paragraph.
"""
import pathlib
import subprocess

ZONES = ["UTC", "Europe/Berlin"]
FILE = pathlib.Path(__file__).with_name("recorded.txt")

rows, *cases = FILE.read_text().strip().split("\n\n")
paragraphs = [rows]
for statement in (case.splitlines()[0] for case in cases):
    lines = [statement]
    for zone in ZONES:
        command = ["psql", "-XAtq", "-F", " ", "-P", "null=-", "-v", "ON_ERROR_STOP=1"]
        command += ["-c", f"set time zone '{zone}'", "-c", f"{rows} {statement}"]
        answer = subprocess.check_output(command, text=True)
        lines.append(f"{zone}: {'; '.join(answer.splitlines())}".rstrip())
    paragraphs.append("\n".join(lines))
FILE.write_text("\n\n".join(paragraphs) + "\n")
