"""Methods, hosts and request targets: which rule they match, and how the backend gets them."""

from random import Random

from ..cases import scenario
from ..peers.message import Request
from ..play import Play

PATHS = {
    "prefix": "/admin", "prefix-slash": "/admin/", "longer-word": "/administrator", "upper-case": "/ADMIN/page",
    "longest": "/admin/deep/page", "exact": "/exact", "exact-slash": "/exact/", "exact-query": "/exact?/admin",
    "two-slashes": "//admin/page", "inner-slashes": "/admin///deep", "escaped-letter": "/%61dmin/page", "escaped-twice": "/%2561dmin",
    "escaped-slash": "/admin%2Fdeep", "escaped-slash-below": "/admin/group%2Fproject", "escaped-question": "/admin%3Fa",
    "utf-8": "/b%C3%BCro/a", "utf-8-lower": "/b%c3%bcro", "utf-8-raw": "/b\xc3\xbcro", "latin-1": "/b%FCro", "latin-1-raw": "/b\xfcro",
    "dot": "/./Packages", "dot-last": "/admin/.", "dots-in": "/a/../admin/page", "dots-out": "/admin/../page", "dots-last": "/admin/deep/..",
    "dots-escaped": "/a/%2e%2E/admin", "dots-after-empty": "/admin//../exact", "dots-above-root": "/../admin", "three-dots": "/.../..a/.b",
    "dots-escaped-slash": "/a/..%2Fadmin", "dots-parameter": "/a/..;/admin", "dots-backslash": "/a/..\\admin", "dots-in-query": "/a?/../admin",
    "parameter": "/admin;a=b", "backslash": "/admin\\deep", "delimiters": "/a/!$&'()*+,;=:@~", "brackets": '/a/[]{}|^"', "angles": "/a/<>`",
    "bad-escape": "/a%zz", "short-escape": "/a%", "escaped-nul": "/a%00", "escaped-newline": "/a%0D%0Ab", "fragment": "/admin#a",
    "empty-query": "/a?", "query": "/a?b=%zz&c[]={d}|^`\\?+%00", "query-quotes": '/a?b="<c>"', "query-utf-8": "/a?b=\xc3\xbc",
    "long": "/admin/" + "a" * 7000, "backtick": "/a`b", "query-latin-1": "/a?b=\xfc",
}
REWRITES = {
    "bare": "/old", "query": "/old/a?b=%2F", "upper-case": "/OLD/A", "no-match": "/older", "space": "/old/a%20b", "question": "/old/a%3Fb",
    "percent": "/old/100%25", "utf-8": "/old/b%C3%BCro", "escaped-prefix": "/%6Fld/a", "dots": "/old/a/../b", "slashes": "//old/a//b",
    "escaped-slash": "/old/a%2Fb",
}
HOSTS = {"upper-case": "{HOST}", "port": "{host}:1234", "dot": "{host}.", "empty-port": "{host}:", "unknown": "other.test", "ipv6": "[::1]:80"}


def respell(random: Random, path: str) -> str:
    """Another spelling of the same path."""
    spelled = ""
    for segment in path.split("/")[1:]:
        spelled += random.choice(["/", "/", "/", "//", "/./", "/x/../", "/admin/%2e./", "/%2E/"])
        for byte in segment.encode():
            is_escaped = not 32 < byte < 127 or random.random() < 0.15
            spelled += random.choice([f"%{byte:02x}", f"%{byte:02X}"]) if is_escaped else chr(byte)
    return spelled + random.choice(["", "", "?a=/../b"])


@scenario(PATHS)
def path(play: Play, variant: str) -> None:
    play.fetch(Request(target=PATHS[variant]))


@scenario(3)
def spelling(play: Play, _: str) -> None:
    for meant in play.random.sample(["/admin", "/admin/", "/admin/deep/a b", "/admin/deeper", "/exact", "/exact/", "/büro/a", "/a/admin"], 4):
        play.fetch(Request(target=respell(play.random, meant)))


@scenario(["denied", "private"], sites="annotated")
def guarded_spelling(play: Play, variant: str) -> None:
    play.fetch(Request(target=respell(play.random, f"/{variant}/page")))


@scenario(REWRITES, "h1", sites="rewriting")
def rewrite(play: Play, variant: str) -> None:
    play.fetch(Request(target=REWRITES[variant]))


@scenario(HOSTS)
def host(play: Play, variant: str) -> None:
    play.fetch(Request(host=HOSTS[variant]))


@scenario(["GET", "HEAD", "POST", "PUT", "OPTIONS", "MKCOL", "M-SEARCH", "TRACE", "get"])
def method(play: Play, variant: str) -> None:
    play.fetch(Request(variant))
