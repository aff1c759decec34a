"""Lets a node prove its identity on another node's API port, which asks for no certificate.

A proof is the sender's certificate and its signature of the receiver's name. It is useless at any
other node, so a receiver cannot pass itself off as the sender, and it needs no synchronized clock.
"""

import functools

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa

from tocsin_node.security.certs import Lifetime, NodeName, Pem, is_issued_by, peer_name

PROOF_BYTES_MAX = 16 * 1024

Proof = tuple[bytes, bytes]  # the certificate as PEM, and the signature


@functools.lru_cache(maxsize=64)
def make(own: Pem, receiver: NodeName) -> Proof:
    key, message = serialization.load_pem_private_key(own.key, None), _message(receiver)
    if isinstance(key, ec.EllipticCurvePrivateKey):
        return own.cert, key.sign(message, ec.ECDSA(hashes.SHA256()))
    if isinstance(key, rsa.RSAPrivateKey):
        return own.cert, key.sign(message, padding.PKCS1v15(), hashes.SHA256())
    assert isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    return own.cert, key.sign(message)


def sender(proof: Proof, ca: bytes, receiver: NodeName) -> str | None:
    """The id of the node of this cluster that made the proof; None if the proof is not valid."""
    if sum(map(len, proof)) > PROOF_BYTES_MAX:
        return None
    found = _verify(proof, ca, receiver)
    if found is None or found[0].cluster_id != receiver.cluster_id or found[1].has_ended():
        return None
    return found[0].node_id


@functools.lru_cache(maxsize=64)
def _verify(proof: Proof, ca: bytes, receiver: NodeName) -> tuple[NodeName, Lifetime] | None:
    (pem, signature), message = proof, _message(receiver)
    try:
        certificate, *intermediates = x509.load_pem_x509_certificates(pem)
        for issuer in reversed(intermediates):
            as_pem = issuer.public_bytes(serialization.Encoding.PEM)
            constraints = issuer.extensions.get_extension_for_class(x509.BasicConstraints)
            if constraints.value.ca and is_issued_by(as_pem, ca):
                ca += b"\n" + as_pem
        key = certificate.public_key()
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signature, message, ec.ECDSA(hashes.SHA256()))
        elif isinstance(key, rsa.RSAPublicKey):
            key.verify(signature, message, padding.PKCS1v15(), hashes.SHA256())
        elif isinstance(key, ed25519.Ed25519PublicKey | ed448.Ed448PublicKey):
            key.verify(signature, message)
        else:
            return None
    except ValueError, InvalidSignature, UnsupportedAlgorithm, x509.ExtensionNotFound:
        return None
    name = peer_name(certificate.public_bytes(serialization.Encoding.DER))
    return (name, Lifetime.of(certificate)) if name and is_issued_by(pem, ca) else None


def _message(receiver: NodeName) -> bytes:
    return f"tocsin shard call to {receiver}".encode()
