"""The error responses of NGSI-v2."""

from typing import Final

from cluster.errors import KittiwakeError

STATUS: Final = {
    "BadRequest": 400,
    "ParseError": 400,
    "Unauthorized": 401,
    "Forbidden": 403,
    "NotFound": 404,
    "MethodNotAllowed": 405,
    "NotAcceptable": 406,
    "TooManyResults": 409,
    "ContentLengthRequired": 411,
    "RequestEntityTooLarge": 413,
    "NoResourcesAvailable": 413,
    "UnsupportedMediaType": 415,
    "Unprocessable": 422,
    "PartialUpdate": 422,
    "NotSupportedQuery": 422,
    "TooManyRequests": 429,
    "NotImplemented": 501,
    "ServiceUnavailable": 503,
}
"""The HTTP status for each error name."""
DESCRIPTION_CHARACTERS: Final = 2000


class NgsiError(KittiwakeError):
    """A refused request. `code` is the error's name in `STATUS`, and the message is its description."""

    def __init__(self, description: str, code: str = "BadRequest") -> None:
        super().__init__(description[:DESCRIPTION_CHARACTERS])
        self.code = code
        self.status = STATUS[code]


def unsupported(feature: str) -> NgsiError:
    """Return the error for a part of NGSI-v2 that Kittiwake does not implement."""
    return NgsiError(f"Kittiwake does not support {feature}", "NotImplemented")
