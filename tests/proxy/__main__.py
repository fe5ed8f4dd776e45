"""Runs the cases of some seeds. `run` starts this on a lab's server, with both proxies on the node."""

import argparse
import contextlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from random import Random

from . import cases, listed, scenarios  # noqa: F401 (the import registers the scenarios)
from .compare import Verdict, judge
from .peers import grpc
from .peers.backend import Backend
from .peers.message import Request
from .play import Play, Target
from .sites import GRPC, NGINX_PORTS, SERVICES, SITES

# A path of each object, and its status and Service once the object is served.
COMMON = {"/": "200 root", "/admin": "200 admin", "/admin/deep": "200 deep", "/exact": "200 exact", "/dead": "502"}
READY = {
    "plain": COMMON,
    "gateway": COMMON,
    "annotated": COMMON | {"/private": "401", "/denied": "403", "/brief": "200 root", "/grpc": "200 grpc", "/brief-grpc": "200 grpc"},
    "rewriting": {"/": "200 root", "/old": "200 admin"},
}


def outcome(backend: Backend, target: Target, path: str) -> str:
    try:
        with contextlib.closing(Play(backend, target, "https", Random(0))) as play:
            exchange = play.fetch(Request(target=path))
            return " ".join([exchange.received.status, *(arrival.service for arrival in exchange.arrivals)])
    except OSError as error:
        return str(error)


def wait_until_served(backend: Backend, target: Target, paths: dict[str, str]) -> None:
    deadline = time.monotonic() + 120
    for path, wanted in paths.items():
        while (seen := outcome(backend, target, path)) != wanted:
            if time.monotonic() > deadline:
                sys.exit(f"{path} of {target} gives '{seen}', not '{wanted}'")
            time.sleep(0.2)


def report(case: cases.Case, verdict: Verdict) -> None:
    print(f"DIFFER  make differential SEED={case.seed} SEEDS=1 ONLY={case.name}")
    for difference, sites in verdict.differences.items():
        print(f"  ! {difference} ({', '.join(sites)})")
    for proxy, lines in verdict.transcripts.items():
        print(f"    {proxy}:", *(lines if len(lines) <= 24 else [*lines[:12], "...", *lines[-12:]]), sep="\n      ")


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/proxy/run", description=__doc__)
    parser.add_argument("--backend", required=True, help="this host's address")
    parser.add_argument("--node", required=True, help="the proxies' address")
    parser.add_argument("--delayed", action="store_true", help="only the cases for the link with delay")
    parser.add_argument("--self-check", action="store_true", help="compare nginx with itself, to find races in the cases")
    parser.add_argument("--one-site", action="store_true", help="play each case on one of its sites, as the seed decides, and none that is timed")
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("only", nargs="*", help="patterns of cases, such as 'path/*'")
    options = parser.parse_args()
    names = {case.name for case in cases.of_seed(0) if any(fnmatchcase(case.name, pattern) for pattern in options.only or ["*"])}
    if not names:
        parser.error("no case matches")

    backend = Backend()
    backend.listen(options.backend, SERVICES, Backend.serve)
    backend.listen(options.backend, GRPC, grpc.serve)
    if not options.delayed:
        wait_until_served(backend, Target(options.node, NGINX_PORTS, "plain.test", is_nginx=True), COMMON)
        for site, paths in READY.items():
            wait_until_served(backend, Target(options.node, SITES[site], f"{site}.test", is_nginx=False), paths)
    played = failed = 0
    with ThreadPoolExecutor(24 if options.delayed else 8) as pool:
        for seed in range(options.first_seed, options.first_seed + options.seeds):
            chosen = [case for case in cases.of_seed(seed, options.one_site) if case.name in names]
            chosen = [case for case in chosen if not (case.scenario.timed and options.one_site)]
            chosen = [case for case in chosen if case.scenario.delayed or not options.delayed]
            # Those that take seconds start first.
            chosen.sort(key=lambda case: not case.scenario.timed)
            for case, verdict in zip(chosen, pool.map(lambda case: judge(backend, options.node, case, options.self_check), chosen), strict=True):
                played += 1
                if verdict.differences:
                    failed += 1
                    report(case, verdict)
    problems = [f"the backend got a request that no client has sent: {stray}" for stray in backend.strays]
    problems += [f"listed.py names no case with '{entry.cases}'" for entry in listed.ENTRIES if not any(map(entry.covers, cases.of_seed(0)))]
    link = "with" if options.delayed else "without"
    print(*problems, f"{link} delay: {played} cases from seed {options.first_seed} on, {failed} differ", sep="\n")
    return 1 if failed or problems else 0


sys.exit(main())
