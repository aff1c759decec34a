"""Finds where the pipelines and subshells of a shell script begin and end.

The worker adds text around them, so it must tell a pipe from the `|` of a case pattern or a
here-document. The patterns of `shell_mistakes` may guess, because they only warn. This module
follows the grammar of Bash instead, and stops at the first line that it does not understand.
It builds no tree, and expands nothing.
"""

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

DEPTH_MAX = 50  # of nested commands, quotes and expansions

_BLANKS = re.compile(r"(?:[ \t]|\\\n)*(?:#[^\n]*)?")
_TOKEN = re.compile(r";;&?|;&|&&|\|[|&]?|[;&()\n]|[^ \t\n;&|()<>]*")
_REDIRECTION = re.compile(r"(?:\d+|\{\w+\})?(<<<|<<-?|[<>]&|<>|>[>|]|[<>](?!\())|&>>?")
_ASSIGNMENT = re.compile(r"\w+(?:\[[^]]*\])?\+?=")
_LITERAL = re.compile(r"[^ \t\n;&|()<>\\'\"`$]+")
_SINGLE_QUOTED = re.compile(r"'[^']*'|\$'(?:[^'\\]|\\.)*'", re.S)
_ORDINARY = re.compile(r"\\.|\$\$|[^\\'\"`$(){}]+|.", re.S)
_BACKQUOTED = re.compile(r"`((?:[^`\\]|\\.)*)`", re.S)
_EMPTY_PARENTHESES = re.compile(r"[ \t]*\([ \t]*\)")
_OPERATORS = {"", "\n", ";", ";;", ";&", ";;&", "&", "&&", "|", "||", "|&", "(", ")"}
_OPENERS = {"(", "{", "if", "while", "until", "for", "select", "case", "[[", "function"}
_RESERVED = {"then", "elif", "else", "fi", "do", "done", "esac", "}", "!", "coproc"}


class Span(NamedTuple):
    start: int
    end: int


class Command(NamedTuple):
    """A part of a pipeline.

    Attributes:
        words: as written, without leading assignments and redirections. A compound command, such
            as a loop, has none.
    """

    span: Span
    words: tuple[str, ...]

    @property
    def program(self) -> str:
        return self.words[0].rpartition("/")[2] if self.words else ""


@dataclass
class Script:
    """What a script contains, at any depth.

    Attributes:
        pipelines: every command is in one, if only by itself.
        negated: the pipelines after `!`.
        subshells: the insides of `(...)`, `$(...)`, `<(...)`, `>(...)` and backquotes.
        is_complete: all of the text was understood.
    """

    pipelines: list[list[Command]] = field(default_factory=list)
    negated: list[Span] = field(default_factory=list)
    subshells: list[Span] = field(default_factory=list)
    has_background: bool = False
    is_complete: bool = True


class Wrapper(NamedTuple):
    """Text to put around a span. It has no line break, so that line numbers stay the same."""

    span: Span
    before: str
    after: str = ""


def parse(text: str) -> Script:
    """Reads a script. Like the shell, it keeps the lines before one that it cannot read."""
    script = Script()
    reader = _Reader(text, script)
    while reader.at < len(text):
        count = len(script.pipelines)
        try:
            reader.line()
        except _UnreadableError:
            return Script(script.pipelines[:count], is_complete=False)
    return script


def wrapped(text: str, wrappers: Iterable[Wrapper]) -> str:
    """Adds wrappers to a text. Of two with the same span, the first is the outer one."""
    insertions = []
    for number, ((start, end), before, after) in enumerate(wrappers):
        insertions.append((start, 1, -end, number, before))
        insertions.append((end, 0, -start, -number, after))
    pieces: list[str] = []
    at = 0
    for position, *_, addition in sorted(insertions):
        pieces += text[at:position], addition
        at = position
    return "".join(pieces) + text[at:]


class _UnreadableError(Exception):
    """The text is invalid, or has syntax that this module lacks."""


class _Reader:
    """Recursive descent. Each method starts at its construct, and ends directly after it."""

    def __init__(self, text: str, script: Script, at: int = 0, depth: int = 0) -> None:
        self.at = at
        self._text = text
        self._script = script
        self._depth = depth
        self._documents: list[tuple[str, bool]] = []  # delimiters, and whether tabs are stripped

    # Tokens

    def _peek(self) -> str:
        """Skips blanks and a comment, and returns the next operator or the start of a word."""
        self._skip(_BLANKS)
        if self._text.startswith(("<", ">", "&>"), self.at):
            return self._text[self.at : self.at + 2]
        token = _TOKEN.match(self._text, self.at)
        return token[0] if token else ""

    def _skip(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        if found := pattern.match(self._text, self.at):
            self.at = found.end()
        return found

    def _accept(self, *tokens: str) -> bool:
        if (symbol := self._peek()) not in tokens:
            return False
        self.at += len(symbol)
        if symbol == "\n":
            self._here_documents()
        return True

    def _expect(self, *tokens: str) -> None:
        if not self._accept(*tokens):
            raise _UnreadableError

    def _line_breaks(self) -> None:
        while self._accept("\n"):
            pass

    def _descend(self) -> None:
        self._depth += 1
        if self._depth > DEPTH_MAX:
            raise _UnreadableError

    # Commands

    def line(self) -> None:
        self._commands({"\n", ""})
        self._accept("\n")

    def _commands(self, ends: Collection[str]) -> None:
        """Reads up to one of the tokens in `ends`."""
        while (symbol := self._peek()) not in ends:
            if self._accept("\n", ";", "&"):
                self._script.has_background |= symbol == "&"
                continue
            self._pipeline()
            while self._accept("&&", "||"):
                self._line_breaks()
                self._pipeline()

    def _block(self, end: str) -> None:
        self._commands({end})
        self._expect(end)

    def _pipeline(self) -> None:
        is_negated = False
        while (symbol := self._peek()) in ("!", "time"):
            self._accept(symbol)
            self._accept("-p")
            is_negated |= symbol == "!"
        commands = [self._command()]
        while self._accept("|", "|&"):
            self._line_breaks()
            commands.append(self._command())
        self._script.pipelines.append(commands)
        if is_negated:
            self._script.negated.append(Span(commands[0].span.start, commands[-1].span.end))

    def _command(self) -> Command:
        self._descend()
        self._peek()
        start, words = self.at, list[str]()
        is_compound = self._compound()
        end = self.at
        while self._peek() not in _OPERATORS:
            if not self._redirection():
                if is_compound:
                    break
                word = self._word()
                if words or not _ASSIGNMENT.match(word):
                    words.append(word)
            end = self.at
        if len(words) == 1 and self._skip(_EMPTY_PARENTHESES):
            words, end = [], self._function_body()
        if end == start or (words and words[0] in _RESERVED):
            raise _UnreadableError
        self._depth -= 1
        return Command(Span(start, end), tuple(words))

    def _compound(self) -> bool:
        """Reads a compound command, if one starts here."""
        if self._peek() not in _OPENERS:
            return False
        if self._text.startswith("((", self.at):
            self._arithmetic()
        elif self._accept("("):
            self._subshell()
        elif self._accept("{"):
            self._block("}")
        elif self._accept("if"):
            self._branches()
        elif self._accept("while", "until"):
            self._block("do")
            self._block("done")
        elif self._accept("for", "select"):
            self._for()
        elif self._accept("case"):
            self._case()
        elif self._accept("[["):
            self._test()
        else:
            self._expect("function")
            self._word()
            self._skip(_EMPTY_PARENTHESES)
            self.at = self._function_body()
        return True

    def _function_body(self) -> int:
        self._line_breaks()
        return self._command().span.end

    def _subshell(self) -> None:
        start = self.at
        self._commands({")"})
        self._script.subshells.append(Span(start, self.at))
        self.at += 1

    def _branches(self) -> None:
        self._block("then")
        self._commands({"elif", "else", "fi"})
        while self._accept("elif"):
            self._block("then")
            self._commands({"elif", "else", "fi"})
        self._accept("else")
        self._block("fi")

    def _for(self) -> None:
        if self._peek() == "(":
            self._arithmetic()
        else:
            self._word()
            self._line_breaks()
        if self._accept("in"):
            while self._peek() not in _OPERATORS:
                self._word()
        self._accept(";")
        self._line_breaks()
        self._expect("do")
        self._block("done")

    def _case(self) -> None:
        self._word()
        self._line_breaks()
        self._expect("in")
        self._line_breaks()
        while not self._accept("esac"):
            self._accept("(")
            self._word()
            while self._accept("|"):
                self._word()
            self._expect(")")
            self._commands({";;", ";&", ";;&", "esac"})
            self._accept(";;", ";&", ";;&")
            self._line_breaks()

    def _test(self) -> None:
        while not self._accept("]]"):
            if self._accept("=~"):
                self._word(is_regex=True)
            elif self._peek()[:1] in ("<", ">"):
                self.at += 1
            elif not self._accept("\n", "(", ")", "&&", "||"):
                self._word()

    def _redirection(self) -> bool:
        if (found := self._skip(_REDIRECTION)) is None:
            return False
        target = self._word()
        if found[1] in ("<<", "<<-"):
            self._documents.append((target, found[1] == "<<-"))
        return True

    def _here_documents(self) -> None:
        for target, strips_tabs in self._documents:
            delimiter = re.sub(r"['\"\\]", "", target)
            is_literal = delimiter != target
            indent = "\t*" if strips_tabs else ""
            last_line = re.compile(rf"^{indent}{re.escape(delimiter)}$\n?", re.M)
            found = last_line.search(self._text, self.at)
            if found is None or (not is_literal and self._text.endswith("\\\n", 0, found.start())):
                raise _UnreadableError
            if not is_literal:
                body = _Reader(self._text[: found.start()], self._script, self.at, self._depth)
                while body.at < found.start():
                    body._piece(is_quoted=True)
            self.at = found.end()
        self._documents = []

    # Words

    def _word(self, *, is_regex: bool = False) -> str:
        self._peek()
        start = self.at
        while True:
            following = self._text[self.at : self.at + 2]
            if following in ("<(", ">("):
                self._substitution()
            elif following.startswith(("\\", "'", '"', "`", "$")):
                self._piece(is_quoted=False)
            elif following.startswith("|") and is_regex:
                self.at += 1
            elif following.startswith("("):
                so_far = self._text[start : self.at]
                if is_regex or so_far.endswith(("?", "*", "+", "@", "!")):
                    self.at += 1
                    self._enclosed(")")
                elif _ASSIGNMENT.fullmatch(so_far):
                    self._array()
                else:
                    break
            elif not self._skip(_LITERAL):
                break
        if self.at == start:
            raise _UnreadableError
        return self._text[start : self.at]

    def _array(self) -> None:
        self._descend()
        self._expect("(")
        while not self._accept(")"):
            if not self._accept("\n"):
                self._word()
        self._depth -= 1

    def _piece(self, *, is_quoted: bool) -> None:
        """Reads a quotation, an expansion or ordinary characters."""
        self._descend()
        following = self._text[self.at : self.at + 3]
        if following == "$((":
            self.at += 1
            self._arithmetic()
        elif following.startswith("$("):
            self._substitution()
        elif following.startswith("${"):
            self.at += 2
            self._enclosed("}")
        elif following.startswith("`"):
            self._backquotes()
        elif following.startswith('"') and not is_quoted:
            self.at += 1
            self._enclosed('"')
        elif following.startswith(("'", "$'")) and not is_quoted:
            if not self._skip(_SINGLE_QUOTED):
                raise _UnreadableError
        elif following.startswith("$[") or not self._skip(_ORDINARY):
            raise _UnreadableError
        self._depth -= 1

    def _enclosed(self, closer: str) -> None:
        """Reads text up to and including its closing character. Only parentheses nest."""
        open_count = 0
        while open_count or not self._text.startswith(closer, self.at):
            if closer == ")":
                open_count += {"(": 1, ")": -1}.get(self._text[self.at : self.at + 1], 0)
            self._piece(is_quoted=closer == '"')
        self.at += 1

    def _arithmetic(self) -> None:
        self.at += 2
        self._enclosed(")")
        if not self._text.startswith(")", self.at):  # It was a subshell in parentheses.
            raise _UnreadableError
        self.at += 1

    def _substitution(self) -> None:
        self._descend()
        self.at += 2
        outer, self._documents = self._documents, []
        self._subshell()
        if self._documents:
            raise _UnreadableError
        self._documents = outer
        self._depth -= 1

    def _backquotes(self) -> None:
        if (found := self._skip(_BACKQUOTED)) is None:
            raise _UnreadableError
        if re.search(r'\\[`"]|\\\\[\\$]', found[1]):  # These have several levels of quoting.
            self._script.is_complete = False
            return
        # The shell first removes one backslash of these pairs. A filler keeps the positions.
        inside = re.sub(r"\\([\\$])", r"_\1", found[1])
        start = found.start(1)
        _Reader(self._text[:start] + inside, self._script, start, self._depth)._commands({""})
        self._script.subshells.append(Span(*found.span(1)))
