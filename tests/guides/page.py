"""Reads the steps of a page, and compares their output.

The first line of a block names its hosts. A block without such a line fails the page, unless it is output or is
skipped.

    # On a1                             runs the block with `bash -e -o pipefail`. The directory and the exported
                                        variables persist
    # On a1 and a2                      does the same on each host
    # On a1, after a few seconds        repeats the block until it succeeds and prints the expected output. All other
                                        blocks run once
    # On laptop, in a second terminal   runs the block in the background
    # On a1, write FILE                 writes the file
    # On a1, add to FILE                appends to the file
    # On a1, change in FILE             sets TOML keys. A `[[table]]` replaces the one with the same `name`, `listen`,
                                        `who` or `cluster`

A `text` block after a command is its expected output. Its lines must appear in that order, and `…` matches any text
within a line.

A comment such as `<!-- test: fails; numbers vary -->` before a block sets options:

    fails          expects a nonzero exit status
    timeout 90     waits for at least this many seconds
    background     runs the block in the background
    numbers vary   lets each number in the output match any other
    skip: REASON   does not run the block. The reason names the test that does, or the outside service that it needs

Three comments are steps of their own:

- A comment whose first line is `<!-- test: on a1` contains commands that the reader does not see, for fixtures and
  further assertions. With `on a1; retry`, they are repeated until they succeed. A step that waits for a site must
  request it three times, because its earlier attempts can make the site count as failing until then.
- `<!-- test: stop laptop -->` sends Ctrl-C to a host's background blocks.
- `<!-- test: follow PAGE, HEADING -->` runs a section of another page.
"""

import re
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

ELEMENT = re.compile(
    r"^ *(?P<fence>```+|~~~+)(?P<language>[^\n]*)\n(?P<block>.*?)^ *(?P=fence) *$"
    r"|<!-- test: (?P<comment>.*?)-->"
    r"|^(?P<heading>#+) "
    r"|^[ >]*(?P<unsupported>```|~~~)",
    re.MULTILINE | re.DOTALL,
)
HOST_LINE = re.compile(
    r"# On (?P<hosts>.+?)"
    r"(?:, (?P<terminal>in [a-z ]+ terminal)"
    r"|, (?P<wait>after a few seconds)"
    r"|, (?P<action>write|add to|change in) (?P<path>\S+))?"
)
NUMBER = re.compile(r"\b[a-f]*\d[\w.]*(?: (?:[KMG]?i?B|[mµ]?s)\b)?")


class PageError(Exception):
    """A page is malformed, or does not work as written."""


@dataclass
class Step:
    location: str
    hosts: list[str] = field(default_factory=list)
    action: str = "run"
    path: str = ""
    text: str = ""
    options: set[str] = field(default_factory=set)
    timeout: int | None = None
    expected: list[str] = field(default_factory=list)

    def add_options(self, text: str) -> None:
        for option in filter(None, text.split("; ")):
            name, _, value = option.partition(" ")
            if option in ("fails", "background", "numbers vary"):
                self.options.add(option)
            elif option == "retry":
                raise PageError(f"{self.location}: a visible block is repeated only with `# On HOST, after a few seconds`")
            elif name == "timeout" and value.isdigit():
                self.timeout = int(value)
            else:
                raise PageError(f"{self.location}: unknown option `{option}`")

    def missing_line(self, output: str) -> str | None:
        """Returns the first expected line that the output does not have in order."""

        def normalize(line: str) -> str:
            line = " ".join(line.split())
            return NUMBER.sub("0", line) if "numbers vary" in self.options else line

        lines = map(normalize, output.splitlines())
        for expected in self.expected:
            pattern = ".*".join(map(re.escape, normalize(expected).split("…")))
            if not any(re.fullmatch(pattern, line) for line in lines):
                return expected
        return None


def read_steps(path: Path, section: str = "") -> list[Step]:
    text = path.read_text(encoding="utf-8")
    if section:
        before, heading, rest = text.partition(f"\n## {section}\n")
        if not heading:
            raise PageError(f"{path} has no section `{section}`")
        # Keeps the numbers of the lines.
        text = "\n" * (before + heading).count("\n") + rest.partition("\n## ")[0]
    steps = []
    options = ""
    # The block whose output may follow.
    command = None
    for element in ELEMENT.finditer(text):
        line = text.count("\n", 0, element.start()) + 1
        location = f"{path.name}:{line}"
        if element["unsupported"]:
            raise PageError(f"{location}: the block is quoted or has no end")
        if element["heading"]:
            command = None
        elif comment := element["comment"]:
            if comment.startswith(("on ", "stop ")):
                steps.append(hidden_step(location, comment))
            elif comment.startswith("follow "):
                page, _, title = comment.removeprefix("follow ").strip().partition(", ")
                steps += read_steps(path.parent / page, title)
            elif text[element.end() :].lstrip().startswith("```"):
                options = " ".join(comment.split())
            else:
                raise PageError(f"{location}: no block follows these options")
        else:
            language, body = element["language"], textwrap.dedent(element["block"])
            if options.startswith("skip: "):
                command = Step(location) if language == "sh" else None
            elif command and language == "text" and not body.startswith("# On "):
                command.expected = [line for line in body.splitlines() if line.strip(" …")]
                command.add_options(options)
                command = None
            else:
                step = visible_step(location, language, body)
                step.add_options(options)
                steps.append(step)
                command = step if step.action == "run" else None
            options = ""
    return steps


def visible_step(location: str, language: str, block: str) -> Step:
    first, _, text = block.partition("\n")
    line = HOST_LINE.fullmatch(first)
    if not line or (language != "sh" and not line["path"]):
        raise PageError(
            f"{location}: begin the block with `# On HOST` or `# On HOST, write FILE`, "
            "or put `<!-- test: skip: REASON -->` before it"
        )
    options: set[str] = set()
    if line["terminal"]:
        options.add("background")
    if line["wait"]:
        options.add("retry")
    return Step(location, split_hosts(line["hosts"]), line["action"] or "run", line["path"] or "", text, options)


def hidden_step(location: str, comment: str) -> Step:
    first, _, text = comment.partition("\n")
    subject, _, options = first.strip().partition("; ")
    verb, _, hosts = subject.partition(" ")
    step = Step(location, split_hosts(hosts), "stop" if verb == "stop" else "run", text=textwrap.dedent(text))
    # Only here, because the reader must see where a visible block needs a wait.
    others = [option for option in options.split("; ") if option != "retry"]
    if "retry" in options.split("; "):
        step.options.add("retry")
    step.add_options("; ".join(others))
    return step


def split_hosts(text: str) -> list[str]:
    return re.split(", | and ", text)
