"""TLS with certificates that are stored as text."""

import ssl
from tempfile import NamedTemporaryFile


def load_client_certificate(context: ssl.SSLContext, certificate_pem: str, key_pem: str) -> None:
    """Raises SSLError if the certificate or the key is invalid, or if they do not match."""
    # The ssl module loads a key only from a file. Only this user can read the temporary one.
    with NamedTemporaryFile("w") as file:
        file.write(f"{certificate_pem}\n{key_pem}\n")
        file.flush()
        context.load_cert_chain(file.name, password="")  # Without a password, OpenSSL would prompt.
