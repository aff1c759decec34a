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
# Each of these has one password, in place of `{}`.
FORMS = (
    "DRIVER=FreeTDS;SERVER=db;UID=shop;PWD={};DATABASE=shop",
    "Server=db;User Id=shop;Pwd={};",
    "Server=db; Uid=shop; pwd={}",
    "PWD={};UID=shop",
    "DATABASE=shop;HOSTNAME=db;UID=shop;PASSWORD={};",
    '{{"db":"Server=db;Password={}","a":"b;c"}}',
    "DefaultEndpointsProtocol=https;AccountName=shop;AccountKey={};",
    "Endpoint=sb://bus/;SharedAccessKeyName=root;SharedAccessKey={}",
    "jdbc:oracle:thin:shop/{}@db:1521/shop",
    "DB=jdbc:oracle:thin:shop/{}@//db:1521/shop",
    "jdbc:oracle:thin:shop/{}@/shop",
    "sqlplus -s shop/{}@db @report.sql",
    "mysqldump -uroot -p{} shop",
    "+ /usr/bin/mysql -h mysql -e 'select 1; select 2' -p'{}' shop",
    'docker exec db mariadb-dump -p"{}" shop | gzip',
    "mysqldump -u root \\\n  -p{} shop",
    "Command '['mysqldump', '-uroot', '-p{}', 'shop']' returned 2",
    "sshpass -p {} ssh -p 22 host",
    "curl -u shop:{} https://api/export",
    "curl -fsSu 'shop:{}' https://api/export",
    "curl https://api/export --user=shop:{}",
    "['curl', '-u', 'shop:{}', 'https://api']",
    'curl -H "Authorization: Bearer {}" https://api/export',
    "curl -H 'Authorization: {}' -H 'Accept: text/csv'",
    'curl --header "X-Api-Key: {}" https://api',
    "> authorization: Basic {}",
    "{{'Authorization': 'token {}'}}",
)
MASKED |= {form.format("Zq7+m/x="): form.format("***") for form in FORMS}
MASKED |= {
    "UID=shop;PWD={a;b}}c};DATABASE=shop": "UID=shop;PWD=***;DATABASE=shop",
    "UID=shop;PWD=/a b;DATABASE=shop": "UID=shop;PWD=***;DATABASE=shop",
    'Server=db;Password="a;b c";Pooling=no': "Server=db;Password=***;Pooling=no",
    "Server=db;Password='a;b c';Pooling=no": "Server=db;Password='***';Pooling=no",
    "curl -u 'shop:a b' api": "curl -u 'shop:***' api",
    "mysql -p'a b' shop": "mysql -p'***' shop",
}
UNCHANGED = (
    "PWD=/srv/shop OLDPWD=/srv\nPWD=/srv/app",
    "HOME=/root;PWD=/srv/app;LANG=C",
    "cd /srv; PWD=$(pwd); pwd=/tmp; make",
    "jdbc:oracle:thin:@//db:1521/shop",
    "sqlplus / as sysdba",
    "mysql -u root -p shop -P3306 --port=3306 ['mysql', '-p', 'shop']",
    "mysqldump shop | ssh -p2222 host && mkdir -pv a",
    "find /var/lib/mysql -mtime +7 -print",
    "docker run -u 1000:1000 curl --user-agent a:b -u shop https://api",
    "Authorization: failed for key: a",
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
HOSTILE_UNITS += (
    ";pwd=",
    ";pwd={",
    ';pwd="',
    " pwd=",
    "pwd=",
    "uid=",
    ";password=a",
    "AccountKey=",
)
HOSTILE_UNITS += (" mysql ", "mysql", " mysql -", " curl ", " curl -u ", "jdbc:oracle:a:")
HOSTILE_UNITS += ("sqlplus a", "sshpass -p'", "authorization: ", "-H 'key:", "-H 'token: ")
