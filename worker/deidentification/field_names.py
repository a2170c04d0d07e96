"""The columns and keys whose names say that they hold an identifier, such as `phone` or `date_of_birth`."""

import re
from functools import lru_cache

from raflora.worker.deidentification.findings import Kind
from raflora.worker.readers.person_ids import bare_name

ROLES = (
    "patient(?:en|in)?|paciente|customer|client|kunden?|member|caller|contact|person|employee|doctor|physician|nurse|"
    "clinician|surgeon|therapist|gp|arzt|carer|caregiver|guardian|parent|mother|father|spouse|partner|child|relative|"
    "kin|resident|tenant|landlord|guest|passenger|driver|student|pupil|teacher|applicant|candidate|claimant|insured|"
    "holder|owner|beneficiary|payee|buyer|subscriber|participant|manager|advis[eo]r|technician|assignee|agent|author|"
    "recipient|sender|witness"
)
_WHOSE = f"({ROLES}|pat|user)s?"
_ROLE = re.compile(f"(nextof|emergency|account|card|policy|primary|attending|referring|treating)?({ROLES})s?|.+edby")
_NAMES = {
    Kind.NAME: f"({_WHOSE}|first|last|full|given|family|middle|maiden|sur|vor|nach|geburts)+name|prénom|apellidos?",
    Kind.EMAIL: f"({_WHOSE})?e?mail(address|adresse)?",
    Kind.PHONE: f"({_WHOSE}|home|work|cell|mobile)?((tele)?phone|telefon|tel|fax|handy)"
    "(number|nummer|no|nr)?|mobilenumber",
    Kind.ADDRESS: f"({_WHOSE}|home|street|billing|shipping|postal)?(address|adresse)|street|strasse|straße|anschrift|"
    "zip(code)?|post(al)?code|plz",
    Kind.DATE: f"({_WHOSE})?(dob|dateofbirth|birthdate|birthday|geburtsdatum)",
    Kind.NUMBER: "mrn|ssn|dni|iban|(patient(en)?|customer|kunden|member|account|(credit)?card|(medical)?record|"
    "insurance|policy|nhs|passport|socialsecurity|versicherten|fall)(id|number|nummer|no|nr)",
    Kind.LOGIN: "username|password|passwort|benutzername",
}
_LONGEST_FIELD = 200  # characters; a longer text under a key such as `address` is searched like any other
_SIGNS = {Kind.NAME: r"\w", Kind.EMAIL: "@", Kind.LOGIN: r"^\S+$"}  # any other has digits


@lru_cache(1024)
def kind_of_field(name: str) -> Kind | None:
    """Return the kind that a column's or a key's name announces. A bare `name` may be a drug's, and announces none."""
    bare = bare_name(name)
    return next((kind for kind, pattern in reversed(_NAMES.items()) if re.fullmatch(pattern, bare)), None)


def names_role(name: str) -> bool:
    """Return whether a column or a key is named like a person, such as `carer`. It may also hold IDs or speech."""
    return _ROLE.fullmatch(bare_name(name)) is not None


def kind_of_value(name: str, value: str) -> Kind | None:
    """Return the kind that a column's or a key's name announces, if its value can be of that kind."""
    kind = kind_of_field(name)
    if kind is None or len(value) > _LONGEST_FIELD:
        return None
    return kind if re.search(_SIGNS.get(kind, r"\d\D*\d\D*\d|\d.* \w{3}"), value) else None
