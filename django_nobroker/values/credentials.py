"""Recognizes secrets by their name, and by their place in a URL, a header or a connection string.

The patterns take linear time, because payloads and errors can hold anything.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterable, Iterator, Sequence
from functools import lru_cache

MASK = "●●●●●●"
# The start and the end of a secret in a text.
Span = tuple[int, int]

_PUNCTUATION = re.compile(r"[^0-9a-z]+")
_PUNCTUATION_BYTES = bytes(code for code in range(128) if not chr(code).isalnum())
# scheme://user:password@host, but not scheme://host:8000/@ann.
_PASSWORD = re.compile(
    r"""://[^\s/:\["']{0,200}+:(?!\d+[/?#])([^\s"'@]{1,500}+[^\s/?"']{0,200})@"""
    r"(?=[\w\[/%])"
)
# scheme://token@host
_USER_TOKEN = re.compile(r"://([\w%~-]{20,500}+):?@")
# The webhooks and bots of Slack, Discord and Telegram have their token in the path.
_PATH_TOKEN = re.compile(
    r"/(?:services/T\w{1,20}+/B\w{1,20}+/|api/webhooks/\d{1,25}+/|bot\d{1,20}+:)([\w-]{20,500}+)"
)
# The token in a link for a password reset, from Django's PasswordResetTokenGenerator: a time from
# 2022 to 2041 in base 36, and a hash. With an extension, or a common word as its time, it is more
# likely the name of a file.
_RESET_TOKEN = re.compile(
    r"(?:[/=-]|%2[Ff]|%3[Dd])(?!backup|bundle|client|device|export|folder|import)"
    r"[b-k][0-9a-z]{5}-([0-9a-f]{32})(?![\w-]|\.\w)"
)
# The body of a PEM block with a private key. Its line breaks may be escaped, and its end cut off.
# In the traceback of an exception group, each line starts with "|".
_PRIVATE_KEY = re.compile(
    r"-----BEGIN [A-Z0-9 ]{0,30}PRIVATE KEY(?: BLOCK)?-----"
    r"(?=(?s:.){0,200}?[A-Za-z0-9+/]{16})((?:[\w\s+/=:,.|\\]++|-(?!-))++)"
)
_PARAMETER = re.compile(r"(?:^|[?&#]|&amp;)([\w.\[\]%-]{1,100}+)=")
_PARAMETER_VALUE = re.compile(r"""([^\s&#"'<>\\]++)""")
# The same in a URL that is itself a parameter, such as ?next=%2F%3Ftoken%3D...
_NESTED_PARAMETER = re.compile(r"%(?:3F|26)([\w.-]{1,100}+)%3D", re.IGNORECASE)
_NESTED_VALUE = re.compile(r"""(?!%2[36])([^\s&#"'<>\\]+?)(?=%2[36]|[\s&#"'<>\\]|$)""")
_BEARER = re.compile(r"""\b(?i:bearer) ([\w.~+/|-]{7,}[\w/+-]=*+)(?![\w"=])""")
# name=value, Name: value, "name": "value" and ("Name", "value").
_NAME = re.compile(r"""(?<![\w?&-])([\w-]{1,100}+)(?:["']? ?([:=]) ?(?!=)|["'], ?(?=b?["']))""")
_CLASS_NAME = re.compile(r"^[ |]*+[\w.<>]++: ", re.MULTILINE)
# A name whose value may be the next item of any list: a header, or an option of a command.
_LEADING_NAME = re.compile(r"(?i:(?:--(?!no-)|x-)[\w-]{1,100}|(?:proxy-)?authorization)")
_VALUE = re.compile(
    r"""(?i:b?"((?:[^"\\]++|\\.)++)"|b?'((?:[^'\\]++|\\.)++)'|"""
    r"""(?:(basic|bearer|token|apikey|bot) )?([^\s&;,"'<>\\()\[\]{}]++))"""
)
_SCHEME = re.compile(r"(?i:basic|bearer|token|apikey|bot) ")
_COOKIES = re.compile(r"""([^\s="']++=[^\r\n"'\\]*+)""")
# Not values: format fields, variables, and what is already masked.
_PLACEHOLDER = re.compile(rf"\$?\{{.*|%s|%\(.*|\*+|{MASK}.*|None|null|true|false|[Bb]earer")
_WORD = re.compile(r"[A-Za-z][a-z-]*")
# Words that are too short for SECRET_KEYS, where they would match "author" or "bypass". They count
# as the last word of a name: db_pass, basicAuth, login[pwd].
_SHORT_WORDS = "pwd|pass|jwt|auth"
_SHORT_NAME = re.compile(rf"(?:(?<![A-Za-z])|(?<=[a-z])(?=[A-Z]))(?i:{_SHORT_WORDS})\]?\Z")
# Names of query parameters that are secret if their value is long.
_AMBIGUOUS_NAMES = ("key", "sig", "auth", "jwt", "code", "appid", "app_id", "app-id")
# Names of query parameters that are always secret, unlike sort_key or cache_key.
_KEY_PARAMETER = re.compile(r"(?:app|application|auth|licen[cs]e|subscription)[_.-]?key\Z")
_SHORT, _LONG = 6, 16


def plain_key(key: str) -> str:
    """Return the letters and digits of a key, in lower case: `API-Key` and `api_key` are one."""
    return _PUNCTUATION.sub("", key.lower())


def is_secret(key: str, keys: Sequence[str]) -> bool:
    """Return whether a key or parameter name contains one of `keys`, or ends in a short word."""
    return is_listed(key, keys) or _is_short_name(key, keys)


def is_listed(key: str, keys: Sequence[str]) -> bool:
    """Return whether a key or parameter name contains one of `keys`."""
    plain = plain_key(key)
    return key in keys or any(map(plain.__contains__, keys))


def _is_short_name(name: str, keys: Sequence[str]) -> bool:
    return bool(keys and _SHORT_NAME.search(name[-6:]))


def precedes_secret(item: object, keys: Sequence[str]) -> bool:
    """Return whether the next item of a list is secret, as after "--password"."""
    if not (isinstance(item, str) and _LEADING_NAME.fullmatch(item)):
        return False
    return plain_key(item).endswith(tuple(keys))


def in_value(text: str, keys: Sequence[str], *, for_naming: bool = False) -> list[Span]:
    """Return where a string of a payload or result has secrets, in order.

    `for_naming` leaves out the tokens of reset links. A gate's stored name hashes the secrets in
    its key, so recognizing more of them there would rename existing keys.
    """
    tokens = [] if for_naming else _reset_tokens(text)
    if not any(mark in text for mark in ("=", ":", "%", "-----")) and "bearer " not in text.lower():
        return tokens
    named = (span for _name, span, is_prose in _named(text, keys) if not is_prose)
    return merged([*_unmistakable(text, keys), *named, *tokens])


def in_error(
    text: str, keys: Sequence[str], known: Container[str], *, for_naming: bool = False
) -> Iterator[Span]:
    """Yield where an error has secrets.

    Errors contain prose and source code, such as "Invalid token: expired" and `token=token`. So a
    value that follows a secret name counts only if it is a `known` secret, is quoted and no
    ordinary word, or looks random. For `for_naming`, see `in_value`.
    """
    if not for_naming:
        yield from _reset_tokens(text)
    yield from _unmistakable(text, keys)
    if named := list(_named(text, keys)):
        # Search again without class names: in "TokenError: api_key=...", the name reads as a value.
        named += _named(_CLASS_NAME.sub(lambda found: " " * len(found[0]), text), keys)
    for name, (start, end), _is_prose in dict.fromkeys(named):
        value = text[start:end]
        # As in the repr() of a dictionary.
        is_quoted = text[start - 1] in "\"'" and " " not in value and not _WORD.fullmatch(value)
        is_likely = (is_quoted and len(value) >= _SHORT) or _is_random(value)
        is_named = plain_key(name).endswith(tuple(keys)) or _is_short_name(name, keys)
        if value in known or (is_likely and is_named):
            yield start, end


def merged(spans: Iterable[Span]) -> list[Span]:
    """Return the spans in order, with those that overlap joined."""
    joined: list[Span] = []
    for start, end in sorted(spans):
        if joined and start < joined[-1][1]:
            joined[-1] = joined[-1][0], max(end, joined[-1][1])
        else:
            joined.append((start, end))
    return joined


def _reset_tokens(text: str) -> list[Span]:
    return [match.span(1) for match in _RESET_TOKEN.finditer(text)] if "-" in text else []


def _unmistakable(text: str, keys: Sequence[str]) -> Iterator[Span]:
    """Yield the credentials in URLs, private keys and bearer tokens."""
    for pattern in (_PASSWORD, _USER_TOKEN, _PATH_TOKEN, _PRIVATE_KEY):
        for match in pattern.finditer(text):
            if not _PLACEHOLDER.fullmatch(match[1]):
                yield match.span(1)
    for match in _BEARER.finditer(text) if "bearer " in text.lower() else ():
        if len(match[1]) >= _LONG or not _WORD.fullmatch(match[1]):
            yield match.span(1)
    if "?" in text or "&" in text or "#" in text or _PARAMETER.match(text):
        yield from _parameters(text, keys, _PARAMETER, _PARAMETER_VALUE)
    if "%" in text:
        yield from _parameters(text, keys, _NESTED_PARAMETER, _NESTED_VALUE)


def _parameters(
    text: str, keys: Sequence[str], names: re.Pattern[str], values: re.Pattern[str]
) -> Iterator[Span]:
    """Yield the values of secret query parameters."""
    position = 0
    while parameter := names.search(text, position):
        position, name = parameter.end(), parameter[1].lower()
        is_ambiguous = name in _AMBIGUOUS_NAMES
        if not (is_ambiguous or is_secret(name, keys) or _KEY_PARAMETER.search(name)):
            continue
        if found := values.match(text, position):
            position = found.end()
            # Punctuation after a URL belongs to the sentence.
            value = found[1].rstrip(".,:;)")
            if _is_value(name, value) and (len(value) >= _LONG or not is_ambiguous):
                yield found.start(), found.start() + len(value)


def _named(text: str, keys: Sequence[str]) -> Iterator[tuple[str, Span, bool]]:
    """Yield each secret name, the span of its value, and whether that is just the next word."""
    if not _may_have_name(text, keys):
        return
    position = 0
    while found := _NAME.search(text, position):
        position, name = found.end(), found[1].lower()
        if not is_secret(name, keys):
            continue
        if found[2] is None and not precedes_secret(name, keys):
            continue
        match = _COOKIES.match(text, position) if name.endswith("cookie") else None
        match = match or _VALUE.match(text, position)
        if match is None or match.lastindex is None:
            continue
        start, position = match.span(match.lastindex)
        if scheme := _SCHEME.match(text, start, position):
            start = scheme.end()
        value = text[start:position]
        if _is_value(name, value):
            is_bare = found[2] == ":" and start == found.end() and "-" not in name
            yield name, (start, position), is_bare and bool(_WORD.fullmatch(value.rstrip(".")))


def _may_have_name(text: str, keys: Sequence[str]) -> bool:
    """Return False if no name in the text can be secret. It is much faster than testing each."""
    if not text.isascii():
        return True
    plain = text.lower().encode().translate(None, _PUNCTUATION_BYTES).decode()
    return any(map(plain.__contains__, _name_parts(tuple(keys))))


@lru_cache(maxsize=32)
def _name_parts(keys: tuple[str, ...]) -> tuple[str, ...]:
    return (*map(plain_key, keys), *_SHORT_WORDS.split("|"))


def _is_value(name: str, value: str) -> bool:
    is_count = value.isdecimal() and "tokens" in name
    return bool(value) and not is_count and not _PLACEHOLDER.fullmatch(value)


def _is_random(value: str) -> bool:
    return len(value) >= _LONG and " " not in value and sum(map(str.isdigit, value)) >= 2
