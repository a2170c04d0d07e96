"""The signature of a DICOM file, which is recognized without any imaging library."""

from typing import BinaryIO

_PREAMBLE_BYTES, _SIGNATURE = 128, b"DICM"
HEADER_START = _PREAMBLE_BYTES + len(_SIGNATURE)


def is_dicom(file: BinaryIO) -> bool:
    """Return whether the file has DICOM's signature, and leave it at its start."""
    file.seek(_PREAMBLE_BYTES)
    found = file.read(len(_SIGNATURE))
    file.seek(0)
    return found == _SIGNATURE
