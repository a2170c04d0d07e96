"""Reading of recordings as mono samples at the model's rate. libsndfile decodes them, and soxr resamples them."""

import io
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from hashlib import blake2b, file_digest
from io import BufferedIOBase
from typing import Any, BinaryIO, cast

import numpy as np
from numpy.typing import NDArray

from raflora.common.errors import ConfigError
from raflora.worker.readers.rows import DataError, Row, unwrapped

try:
    import soundfile
    import soxr
except ModuleNotFoundError as error:
    raise ConfigError(f"speech to text needs {error.name}: pip install 'raflora[speech]'") from None

MAX_SECONDS = 30  # Whisper's window; it would silently ignore the rest of a recording
_MAX_SAMPLES = 1 << 26  # over all channels, which bounds the memory that a file's header can claim


def check_audio(row: Row, column: str) -> None:
    """Raise DataError if the header of the record's recording shows that it cannot be used."""
    with _opened(row, column):
        pass


def read_audio(row: Row, column: str, rate: int) -> NDArray[np.float32]:
    """Return the mean of the recording's channels at this sample rate. Raises DataError."""
    with _opened(row, column) as sound:
        # Compressed telephone formats such as GSM cannot seek, so the number of frames must be given.
        samples = sound.read(sound.frames, dtype="float32", always_2d=True).mean(axis=1)
        if not len(samples) or not np.isfinite(samples).all():
            raise DataError(f"{_where(row, column)} has no samples, or samples that are not finite")
        samples /= max(1.0, float(np.abs(samples).max()))  # some programs store floats in the range of integers
        return np.asarray(soxr.resample(samples, sound.samplerate, rate), np.float32)


def audio_fingerprint(row: Row, column: str) -> bytes:
    """Return a digest of the recording's bytes. Raises DataError."""
    with _content(row, column) as file:
        return file_digest(cast(BufferedIOBase, file), lambda: blake2b(digest_size=16)).digest()


@contextmanager
def _opened(row: Row, column: str) -> Iterator[Any]:
    try:
        with _content(row, column) as file, soundfile.SoundFile(file) as sound:
            seconds = sound.frames / sound.samplerate
            if not 0 < seconds <= MAX_SECONDS or sound.frames * sound.channels > _MAX_SAMPLES:
                raise DataError(
                    f"{_where(row, column)} lasts {seconds:.1f} s in {sound.channels} channel(s); a recording must not "
                    f"be empty or longer than {MAX_SECONDS} s, so split it at pauses, together with its transcript"
                )
            yield sound
    except soundfile.SoundFileError as error:
        why = getattr(error, "error_string", error)
        raise DataError(f"{_where(row, column)} cannot be read ({why}); save it as WAV or FLAC") from None


@contextmanager
def _content(row: Row, column: str) -> Iterator[BinaryIO]:
    cell = unwrapped(row[column])
    if isinstance(cell, Mapping):  # as Hugging Face datasets store it
        cell = cell.get("bytes") or cell.get("path")
    if not isinstance(cell, bytes | str):
        raise DataError(f"{_where(row, column)} is no recording; the path or the bytes of a file are expected")
    try:
        if isinstance(cell, str) and not (path := row.file(cell.strip())).is_file():
            raise DataError(f"{_where(row, column)} is not a file; it was looked for at {path}")
        with io.BytesIO(cell) if isinstance(cell, bytes) else path.open("rb") as file:
            yield file
    except OSError as error:
        raise DataError(f"{_where(row, column)} cannot be read: {error.strerror}") from None


def _where(row: Row, column: str) -> str:
    cell = row.values.get(column)
    return f"{row.where}: {f'{cell!r:.200} in ' if isinstance(cell, str) else ''}column {column!r}"
