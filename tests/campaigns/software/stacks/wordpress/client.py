import uuid
import xmlrpc.client
from urllib.parse import urlencode
from urllib.request import urlopen

LOGIN = (1, "admin", "secret")
blog = xmlrpc.client.ServerProxy("http://web/xmlrpc.php").wp


def install():
    """Install WordPress, which has no effect the second time."""
    form = {"weblog_title": "Blog", "user_name": "admin", "admin_email": "admin@example.com"}
    form |= {"admin_password": "secret", "admin_password2": "secret"}
    urlopen("http://web/wp-admin/install.php?step=2", urlencode(form).encode(), timeout=30).read()


def store():
    install()
    key = uuid.uuid4().hex
    blog.uploadFile(*LOGIN, {"name": f"{key}.txt", "type": "text/plain", "bits": key.encode()})
    return key


def verify(keys):
    """Look up each upload in the database, and get its file from nginx."""
    links = {one["title"]: one["link"] for one in blog.getMediaLibrary(*LOGIN)}
    assert all(urlopen(links[f"{key}.txt"], timeout=3).read() == key.encode() for key in keys)
