"""The signature of a DICOM file, which is recognized without any imaging library, and its patient."""

import logging
import warnings
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

_PREAMBLE_BYTES = 128
_SIGNATURE = b"DICM"
HEADER_START = _PREAMBLE_BYTES + len(_SIGNATURE)


def is_dicom(file: BinaryIO) -> bool:
    """Return whether the file has DICOM's signature, and leave it at its start."""
    file.seek(_PREAMBLE_BYTES)
    found = file.read(len(_SIGNATURE))
    file.seek(0)
    return found == _SIGNATURE


def patient_in(path: Path) -> str:
    """Return a DICOM file's PatientID, or "" if there is none. An unreadable file is reported when it is decoded."""
    with suppress(Exception), path.open("rb") as file, warnings.catch_warnings(action="ignore"):
        if is_dicom(file):
            from pydicom import config, dcmread, filereader  # noqa: PLC0415 # an optional dependency

            config.logger.setLevel(logging.CRITICAL + 1)  # pydicom quotes header values
            if not filereader.read_file_meta_info(path).TransferSyntaxUID.is_deflated:
                return str(dcmread(file, stop_before_pixels=True, specific_tags=["PatientID"]).get("PatientID") or "")
    return ""
