"""Prints which nodes kazoo can write under each identity.

Usage: kazoo_security.py CLIENT_ADDRESS SECURE_ADDRESS, in the directory with the certificates.
"""

import logging
import sys

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException, NoAuthError

logging.disable(logging.CRITICAL)
unified, secure = sys.argv[1:]


def tls(name):
    return dict(use_ssl=True, ca="server.crt", certfile=f"{name}.pem", keyfile=f"{name}.pem")


def sasl(user, password):
    return dict(sasl_options=dict(mechanism="DIGEST-MD5", username=user, password=password))


def can_write(client, path):
    try:
        return client.set(path, b"kazoo")
    except NoAuthError:
        return False


for name, address, options in [
    ("x509", secure, tls("carol")),
    ("x509 on the unified port", unified, tls("carol")),
    ("x509 super user", secure, tls("admin")),
    ("sasl", unified, sasl("bob", "bob-s3cret")),
    ("sasl super user", unified, sasl("root", "root-s3cret")),
    ("x509 and sasl", secure, tls("carol") | sasl("bob", "bob-s3cret")),
    ("anonymous", unified, {}),
]:
    client = KazooClient(address, timeout=30, **options)
    try:
        client.start(timeout=30)
        paths = [path for path in ["/bob", "/carol", "/host"] if can_write(client, path)]
        print(f"{name}: {' '.join(paths)}")
    except KazooException as error:
        print(f"{name}: {type(error).__name__}")
    client.stop()
    client.close()
