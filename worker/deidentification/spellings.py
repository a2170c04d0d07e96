"""The other spellings, transliterations and inflected forms of known names. All of it is pure."""

import re
from collections.abc import Iterable
from functools import lru_cache

from raflora.worker.deidentification.findings import folded
from raflora.worker.deidentification.word_lists import word_set

_CYRILLIC = "a,b,v,g,d,e,zh,z,i,i,k,l,m,n,o,p,r,s,t,u,f,h,ts,ch,sh,sh,,i,,e,iu,ia,e,e,d,g,ie,dz,i,i,i,li,ni,c"
_GREEK = "a,v,g,d,e,z,i,t,i,k,l,m,n,ks,o,p,r,s,s,t,u,f,h,ps,o"
# Both alphabets in the order of Unicode.
_LATIN = dict(enumerate(_CYRILLIC.split(","), start=0x430)) | dict(enumerate(_GREEK.split(","), start=0x3B1))
# What the usual transliterations disagree about.
_SOUNDS = {"shch": "s", "tsch": "h", "tch": "h", "sch": "s", "sh": "s", "kh": "h", "ch": "h", "zh": "z", "ts": "z"}
_SOUNDS |= {"tz": "z", "ph": "f", "th": "t", "dj": "d", "ae": "a", "oe": "o", "ue": "u", "ou": "u", "ye": "e"}
_SOUNDS |= {"x": "ks", "w": "v", "y": "i", "j": "i"}
_SOUND = re.compile("|".join(_SOUNDS))
_DOUBLED = re.compile(r"([ai])\1")
_LAST_SOUND = re.compile("(?<=...)(?:[aiou]s|ia|[aeiou]|(?<=e)n)$")  # which an ending takes the place of
# The endings of Germanic, Slavic, Baltic, Greek, Finnish and Hungarian names, as `sound_of` writes them.
_ENDINGS = word_set("""
    s es ns a e i o u ia ie iu ii ai ei oi ui os as is em om im am iem ih iei iego iemu ego emu ogo omu ami imi aia uiu
    ov ova ove ovi ovu ovie ovei n en in lle lla lta sta ssa nak nek val vel nal nel hoz tol ek ne
""")
_ATTACHED = "ובלשהמوبلف"  # the conjunctions and prepositions that Hebrew and Arabic write before a name
_CONSONANTS = str.maketrans("chkz", "ssss", "aeiou")  # without what a respelling changes most
_SHORTEST = 4  # letters of a name that is recognized by its sound


class Spellings:
    """Some names of one word, by their sound and by their stem."""

    def __init__(self, keys: Iterable[str] = ()) -> None:
        self._by_sound: dict[str, str] = {}
        self._by_stem: dict[str, str] = {}
        for key in keys:
            self.add(key)

    def add(self, key: str) -> None:
        """Take in a folded name."""
        if len(key) >= _SHORTEST - 1:
            sound = sound_of(key)
            self._by_sound.setdefault(sound, key)
            for stem in (sound, _LAST_SOUND.sub("", sound), re.sub("nen$", "se", sound)):
                self._by_stem.setdefault(stem, key)

    def same_as(self, key: str) -> str:
        """Return the name of which a folded word is another spelling, or ""."""
        name = self._by_sound.get(sound_of(key), "")
        return name if max(len(key), len(name)) >= _SHORTEST else ""

    def base_of(self, key: str, shortest_stem: int) -> str:
        """Return the name of which a folded word is another spelling or an inflected form, or ""."""
        sound = sound_of(key)
        cuts = range(len(sound) - 1, max(shortest_stem, len(sound) - 4) - 1, -1)
        found = [self._by_stem.get(sound[:cut], "") for cut in cuts if sound[cut:] in _ENDINGS]
        if key.endswith("s") or key[0] in _ATTACHED:
            found.append(self._by_sound.get(sound_of(key[:-1] if key.endswith("s") else key[1:]), ""))
        return self.same_as(key) or next(filter(None, found), "")


def consonants_of(word: str) -> str:
    """Return what a name shares with its respelling in another language, as Walsh does with the Latvian Volšs."""
    return re.sub(r"(.)\1+", r"\1", sound_of(word).translate(_CONSONANTS)).removesuffix("s")


@lru_cache(1 << 16)
def sound_of(word: str) -> str:
    """Return what Müller and Mueller share, or Чехов, Chekhov and Tschechow."""
    latin = folded(word).translate(_LATIN)
    return _DOUBLED.sub(r"\1", _SOUND.sub(lambda sound: _SOUNDS[sound[0]], latin))
