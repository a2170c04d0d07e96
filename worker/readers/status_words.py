"""The English words for the German, French, Spanish and Italian ones that may mark a record as not to be used."""

import re
from functools import lru_cache
from unicodedata import combining, normalize

# The patterns are without accents. German joins a noun to its neighbors, and a verdict may end in any gender or number.
_CONSENT = r"\w*(einwillig|eingewillig|einverstand|einverstaend|zustimmung|zugestimmt)\w*"
_NO_TERMS = r"(?!s(belehrung|frist|hinweis))"  # these only tell of the right to withdraw
_FORMS = {
    "noconsent": rf"(?={_CONSENT})\w*(nicht|kein|verweiger|ablehn|r(u|ue)ck(zug|nahme)|entzug|widerruf{_NO_TERMS})\w*",
    "consent": rf"{_CONSENT}|consent(ement|imiento|i|ie|ido)s?|consens[oi]|acconsent\w+",
    "revoked": rf"\w*widerruf{_NO_TERMS}\w*|zur(u|ue)ckgezogen|revoquee?s?|revocation|revoca(cion|d[oa]s?|t[oaie])?",
    "objected": rf"\w*widerspr(uch|ochen){_NO_TERMS}\w*",
    "withdraw": r"retrait|retiree?s?|retirad[oa]s?|ritir(o|at[oaie])",  # also of money, or from work
    "refused": r"verweiger(t|ung)|ablehnung|refus(al)?|refusee?s?|denegad[oa]s?|rechazo|negat[oa]|rifiuto",
    "missing": r"fehl(t|end\w*)|manquante?s?|absente?s?|falta|ausente|mancante|assente",
    "expired": r"abgelaufen|expiree?s?|caducad[oa]s?|scadut[oaie]",
    "rejected": r"abgelehnt|verworfen|rejetee?s?|rechazad[oa]s?|descartad[oa]s?|rifiutat[oaie]|scartat[oaie]",
    "deleted": r"gel(o|oe)scht|supprimee?s?|effacee?s?|(eliminad|borrad)[oa]s?|(eliminat|cancellat)[oaie]",
    "excluded": r"ausgeschlossen|ausschluss|gesperrt|exclue?s?|excluid[oa]s?|esclus[oaie]",
    "invalid": r"ung(u|ue)ltig|invalid[eoa]s?",
    "valid": r"g(u|ue)ltig|valid(e|ee|o|a|ad[oa]|at[oa])s?",
    "approved": r"freigabe|freigegeben|genehmigt|approuvee?s?|aprobad[oa]s?|approvat[oaie]",
    "status": r"statut|etat|estado|stato",
    "participation": r"teilnahme|participacion|partecipazione",
    "date": r"datum|fecha|am",
    "patient": r"patient(in|en|e)|paciente|paziente",
    "study": r"studie|forschung|etude|recherche|estudio|investigacion|ricerca",
    "not": r"nicht|keine?|ohne|non|pas|sans|aucun|sin|senza|without",
    "of": r"de[rsl]?|du|d|la|le|el|di|della|zur?",
}
_FOREIGN = re.compile("|".join(f"(?P<{word}>{forms})" for word, forms in _FORMS.items()))


@lru_cache(4096)
def in_english(word: str) -> str:
    """Return the English for a word in lower case, or the word itself if it is not known."""
    if word in ("retiree", "retirees"):  # without its accent, this is French only beside a consent
        return "refused"
    found = _FOREIGN.fullmatch("".join(char for char in normalize("NFD", word) if not combining(char)))
    return (found and found.lastgroup) or word
