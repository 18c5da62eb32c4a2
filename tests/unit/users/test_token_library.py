"""Tests of PyJWT behaviour that token validation relies on and that old PyJWT versions get wrong."""

import json
import warnings

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import RSAAlgorithm

from cluster.users.tokens import TokenError
from tests.support.users.tokens import CLAIMS, ISSUER, NOW_S, judge, keys, token


def test_a_prefix_of_the_issuer_is_another_issuer():
    with pytest.raises(TokenError, match="Invalid issuer"):
        judge().validate(token(iss=ISSUER[:-3]), NOW_S * 1000)


def test_a_token_signed_with_a_short_rsa_key_is_refused():
    key = rsa.generate_private_key(65537, 1024)
    with warnings.catch_warnings(action="ignore"):  # PyJWT warns when signing with such a short key
        signed = jwt.encode(CLAIMS, jwt.Key.load(key, "RS256"))
    with pytest.raises(TokenError, match="1024 bits"):
        judge(keys(json.loads(RSAAlgorithm.to_jwk(key.public_key())))).validate(signed, NOW_S * 1000)
