"""Commands and flags of a program, from its help.   flags.py PROGRAM [RECORD]

Prints a line for each flag: whether it takes a value, its variable, its default, its choices. With a RECORD of such lines, fails
for what the program lacks of them."""
import re
import subprocess
import sys


def flags(command, inherited=()):
    text = subprocess.check_output([sys.argv[1], *command, "--help"], text=True, env={})
    head, options = text.split("\nOptions:", 1)
    yield " ".join(["caravel", *command]), []
    names = []
    for option in re.split(r"\n  (?:-\w,|   ) (?=--)", options)[1:]:
        name, *words = option.split()
        facts = ["value" if words and words[0].startswith("<") else "switch"]
        for key, values in re.findall(r"\[(env|default|possible values): ([^]]*)\]", " ".join(words)):
            facts += [f"{key.split()[0]}={value.rstrip('=')}" for value in values.split(", ")]
        facts += [f"possible={value}" for value in re.findall(r"^ +- ([\w-]+)", option.partition("Possible values:")[2], re.M)]
        names.append(name)
        if name not in inherited:
            yield " ".join(["caravel", *command, name]), facts
    for below in re.findall(r"^  ([a-z][\w-]*)", head.partition("Commands:")[2], re.M):
        if below != "help":
            yield from flags([*command, below], names)


# Defaults that a release has changed on purpose. The changelog has the step for each.
CHANGED = {"--pod-max-pids": {"default=-1"}}

found = dict(flags([]))
if len(sys.argv) == 2:
    for flag, known in found.items():
        print(flag + ":", *known)
    sys.exit()
with open(sys.argv[2], encoding="utf-8") as record:
    lines = [line.strip().split(":", 1) for line in record]
lost = [f"FAIL {flag}: was{was}, is {found.get(flag, 'gone')}"
        for flag, was in lines
        if flag not in found or not set(was.split()) - CHANGED.get(flag.split()[-1], set()) <= set(" ".join(found[flag]).split())]
sys.exit("\n".join(lost) or 0)
