"""The forms in which a secret can be recognized without knowing its value.

Logs, errors, events and diffs are masked from this table, by the Python and the JavaScript worker.
After a change, add a case to `tests/support/url_passwords.py`, and regenerate the JavaScript copy:

    python scripts/generate_secret_forms.py > client/javascript/src/secret-forms.json

A pattern must mean the same in both languages, for text and for bytes. So it has no possessive
quantifier, and it lists the characters of white space. Matching must take linear time: a scan that
can fail must have a small bound, or end before the next place where its own pattern can start.
"""

from typing import NamedTuple


class Form(NamedTuple):
    """One way to write a password.

    Attributes:
        marks: The pattern can match only if the text, in lower case, contains one of these.
        pattern: Its only group is the password.
        spans_words: The password can follow its mark after a space, or contain one. A stream then
            holds back the rest of an unfinished line. Otherwise it holds back a word after a colon.
    """

    marks: tuple[str, ...]
    pattern: str
    spans_words: bool = True


# These two are matched against a variable's name in upper case.
SECRET_VARIABLE = (
    r"(PASSWORD|PASSWD|PASSPHRASE|SECRET|TOKEN|CREDENTIAL|APIKEY|(^|_)KEY)S?[0-9]*(_|$)"  # noqa: S105
    r"|(^|_)(PASS|SSHPASS|AUTH|DSN)$|_PWD$"
)
# Names that say where a secret is, or that mean another kind of key or token.
OTHER_VARIABLE = (
    r"_(FILE|PATH|DIR|URL|URI|ENDPOINT|NAME|ID|PREFIX|TYPE|BACKEND)$"
    r"|(PUBLIC|PRIMARY|SORT|PARTITION|ROUTING|CACHE|OBJECT|IDEMPOTENCY)_KEY$|FENCING_TOKEN$"
)

_SPACE = r" \t\r\n\f\v"
_BREAK = rf'{_SPACE}"<>'  # ends a URL
_WORD_END = rf"""{_SPACE}"'"""
_SLASHES = r":\\?/\\?/"  # They can be escaped, as in JSON.
_LONG = "{1,4096}"

# The rest of a shell's word, which may be in quotes. A quote before a space or comma is a closing
# one, as in the list ['mysql', '-p', 'shop'].
_ARGUMENT = (
    rf"""(?:["'](?![{_SPACE},\]]))?"""
    rf"""((?<=')[^'\n]{_LONG}|(?<=")[^"\n]{_LONG}|[^{_WORD_END}]{_LONG})"""
)
# A value in a connection string with semicolons. It is in braces or quotes, or else it ends at the
# next semicolon. The last value ends with its word.
_SETTING = (
    rf"""(?:'(?![{_SPACE};,}}\]]))?((?<=')[^'\n]{_LONG}"""
    rf"""|\{{(?:[^}}\n]|\}}\}}){_LONG}\}}?"""
    r"""|"[^"\n;,}\]][^"\n]{0,256}["]"""
    rf"""|[^;\r\n"'<>]{_LONG}(?=;)"""
    rf"""|[^{_BREAK}';\\]{_LONG})"""
)


def _after_program(names: str, option: str) -> str:
    """Matches from a program to one of its options, in a command or in a list of arguments."""
    program = rf"""(?:{names})["', ]"""
    # A folder can have the program's name, as in `find /var/lib/mysql -print`.
    start = rf"(?:(?<![\w./-])|(?<=bin/)){program}"
    other_argument = rf"(?!{start}| \|\|? | && )(?:[^\n]|(?<=\\)\n)"
    return rf"""{start}(?:{other_argument})*?(?<=[ "'])(?:{option})"""


_CURL_USER = (
    _after_program("curl", r"-[sSfLkvi]{0,6}[uU]|--(?:proxy-)?user(?![\w-])") + """[ =,"']{0,4}"""
)
_USER = rf"[^{_WORD_END}:]{{0,128}}:(?!//)"

FORMS = (
    Form(
        ("://", ":\\/"),
        rf"{_SLASHES}[^{_BREAK}/:@\[]*:"  # the user
        r"(?!\d+[/\\?,]|\\?/)"  # not a port, or the drive in file://C:/
        rf"((?:(?!{_SLASHES})[^{_BREAK}@]){_LONG}"
        rf"(?:@[^{_BREAK}/?@]*(?=@)){{0,64}})"  # A password can contain @.
        r"@(?!sha256:)",  # not the tag of an image
        spans_words=False,
    ),
    Form(("password=",), rf"[?&](?i:password)=([^{_BREAK}'&;\\]+)"),
    # ODBC, ADO.NET and JDBC. The variable PWD is a path, and does not follow a user.
    Form(("password=",), rf";(?i:password)={_SETTING}"),
    Form(("pwd=",), rf"(?i:(?:uid|user id)=[^;\n]{{0,64}}; ?pwd=|; ?pwd=(?![/$])){_SETTING}"),
    Form(("pwd=",), rf"(?<![^{_WORD_END}])(?i:pwd)=(?![/$])([^{_WORD_END};]+);"),
    # libpq's `host=db password=x`, with and without quotes. `f(password=name)` is source code.
    Form(("password=",), rf"\b(?i:password)=\\?'(?![{_SPACE}])((?:[^'\\\n]|\\[^\n]){_LONG})"),
    Form(
        ("password=",),
        rf"(?<![\w?&;(])(?<!, )(?i:password)=(?!\\')((?:[^{_WORD_END}\\]|\\['\\]){_LONG})",
    ),
    # Azure's Storage and Service Bus.
    Form(
        ("accountkey=", "sharedaccesskey=", "sharedaccesssignature="),
        rf"\b(?i:AccountKey|SharedAccessKey|SharedAccessSignature)=([^{_BREAK}';\\]+)",
    ),
    # Go's `user:x@tcp(db:3306)/shop` and `user:x@/shop`, for MySQL.
    Form(
        ("@tcp", "@unix(", "@/"),
        rf"(?<![^{_BREAK}])(?![^{_BREAK}:]*:oracle:)[^{_BREAK}:]*:(?!\\?/)"
        rf"([^{_BREAK}]{_LONG})"
        r"(?:@(?:tcp[46]?|unix)\(|(?<![',=`(\[{])@/\w)",  # not a path such as '@/lib'
        spans_words=False,
    ),
    # Oracle's `user/x@db`.
    Form(
        ("jdbc:oracle:", "sqlplus ", "sqlldr ", "expdp ", "impdp "),
        r"(?:(?i:jdbc:oracle):\w{1,8}:|\b(?:sqlplus|sqlldr|expdp|impdp)(?: -\w{1,16}){0,4} )"
        rf"""["']?[\w$#]{{1,128}}\\?/("[^"\n]{{1,128}}"|[^{_WORD_END}@]{_LONG})""",
    ),
    Form(
        ("mysql", "mariadb"),
        _after_program(r"mysql\w{0,16}|mariadb[\w-]{0,16}", "-p") + _ARGUMENT,
    ),
    Form(("sshpass",), rf"\bsshpass -p ?{_ARGUMENT}"),
    Form(("curl",), rf"""{_CURL_USER}(?<=["']){_USER}([^"'\n]{_LONG})"""),
    Form(("curl",), rf"""{_CURL_USER}(?<!["']){_USER}{_ARGUMENT}"""),
    # A header. Without a scheme, only the option shows that it is not a sentence.
    Form(
        ("authorization",),
        r"""(?i:authorization["']?: ?["']?(?:bearer|basic|token|apikey) )"""
        rf"([^{_WORD_END}\\]{_LONG})",
    ),
    Form(
        ("authorization:", "token:", "key:"),
        r"""(?:-H|--header)[ =]?["'](?i:[\w-]{0,32}(?:authorization|token|api-?key)): ?"""
        rf"""(?! |(?i:bearer|basic|token|apikey) )([^"'\n]{_LONG})""",
    ),
)
