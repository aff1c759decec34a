"""Texts, and how every worker must mask them without knowing any secret."""

MASKED = {
    "cannot reach postgres://shop:pw@db/shop.": "cannot reach postgres://shop:***@db/shop.",
    "redis://:p@ss:w0rd@cache:6379/0 is down": "redis://:***@cache:6379/0 is down",
    "mysql+pymysql://u:ab/cd+e#=@db/a@b": "mysql+pymysql://u:***@db/a@b",
    "amqp://é:1234@a amqp://u:àà@b": "amqp://é:***@a amqp://u:***@b",
    r'{"dsn":"mongodb:\/\/u:pw@h","to":"a@b"}': r'{"dsn":"mongodb:\/\/u:***@h","to":"a@b"}',
    "jdbc:postgresql://h/d?user=u&password=pw&a=1": "jdbc:postgresql://h/d?user=u&password=***&a=1",
    "jdbc:sqlserver://h;Password=pw": "jdbc:sqlserver://h;Password=***",
    "host=db user=shop password=p&w; dbname=shop": "host=db user=shop password=*** dbname=shop",
    r"password='p w\'d' host=db": "password='***' host=db",
    """['password=pw', "password=pw"]""": """['password=***', "password=***"]""",
    "Db(user='u', password='pw')": "Db(user='u', password='***')",
    "+ mysql --password=pw shop": "+ mysql --password=*** shop",
    "dial shop:p@w:/d@tcp(db:3306)/shop: refused": "dial shop:***@tcp(db:3306)/shop: refused",
    "DSN=u:pw@unix(/run/db)/d u:pw@/d": "DSN=u:***@unix(/run/db)/d u:***@/d",
    "mysql://u:pw@tcp(db:3306)/d": "mysql://u:***@tcp(db:3306)/d",
}
UNCHANGED = (
    "http://localhost:4873/@scope/package",
    "ssh://git@example.com:22/team/repo",
    "http://[::1]:80/a@b",
    "file://C:/Users/a@b",
    "docker://alpine:3@sha256:0123",
    '{"url":"http://host:8080","to":"a@b"}',
    "the password= is empty",
    "connect(password=given) or connect(host, password=given)",
    "has_password=true, wrong password: try again",
    "shop@tcp(db:3306)/shop at 12:30",
    "{alias:'@/components'} file:=@/tmp/a",
)
EXPECTED = MASKED | {text: text for text in UNCHANGED}

# A quadratic search would take minutes for a megabyte of each.
HOSTILE_UNITS = ("a", ":", "@", "://", "://a:", "://a:b@", ":\\/", "?password=", "1")
HOSTILE_UNITS += (" password=", " password=\\'", "@tcp", " a:@tcp(", ":@/")
