"""A mark against a record stops the reading in every language whose yes and no are known."""

from pathlib import Path

import pytest

from raflora.worker.readers.review_status import drop_rejected
from raflora.worker.readers.rows import DataError, Row


def read(column: str, *cells: str) -> list[Row]:
    return drop_rejected([Row(f"line {n}", Path(), {column: cell}) for n, cell in enumerate(cells, 2)], ())


@pytest.mark.parametrize(
    ("column", "usable", "marked"),
    [
        ("Einwilligung", "ja", "nein"),
        ("Einwilligung", "ja", ""),
        ("Patienteneinwilligung", "erteilt", "nicht erteilt"),
        ("Einverständnis", "WAHR", "FALSCH"),
        ("Einwilligungsstatus", "erteilt", "widerrufen"),
        ("Einwilligung widerrufen", "nein", "ja"),
        ("Einwilligung", "liegt vor", "liegt nicht vor"),
        ("Einwilligung", "ja, ohne Einschränkung", "fehlt"),
        ("Einwilligungswiderruf", "nein", "ja"),
        ("Einwilligungsverweigerung", "nein", "ja"),
        ("Keine_Einwilligung", "nein", "ja"),
        ("Einwilligung_verweigert", "nein", "ja"),
        ("Einwilligung nicht erteilt", "", "x"),
        ("Einwilligung fehlt", "nein", "ja"),
        ("sin_consentimiento", "no", "sí"),
        ("consent_refused", "no", "yes"),
        ("without_consent", "false", "true"),
        ("consentement (non/oui)", "oui", "non"),
        ("consentement", "donné", "retiree"),
        ("statut", "active", "retirée"),
        ("Widerrufsdatum", "", "03.02.2026"),
        ("Widerruf am", "", "03.02.2026"),
        ("geloescht", "", "x"),
        ("Status", "aktiv", "gelöscht"),
        ("freigegeben", "ja", "nein"),
        ("consentement du patient", "oui", "non"),
        ("consentement", "donné", "refusé"),
        ("supprimé", "FAUX", "VRAI"),
        ("consentimiento", "sí", "no"),
        ("consentimiento retirado", "no", "sí"),
        ("consenso", "sì", "revocato"),
        ("escluso", "no", "sì"),
    ],
)
def test_a_marked_record_stops_the_reading(column, usable, marked):
    assert len(read(column, usable, usable)) == 2
    with pytest.raises(DataError, match=r"line 3: .* may mark 1 of 2 records"):
        read(column, usable, marked)


@pytest.mark.parametrize(
    ("column", "cells"),
    [
        ("Raucher", ("ja", "nein")),
        ("Kredit genehmigt", ("ja", "nein")),
        ("estado laboral", ("empleado", "retirado")),
        ("statut de la commande", ("livrée", "rejetée")),
        ("retiree", ("yes", "no")),
        ("status", ("employee", "retiree")),
        ("Widerrufsbelehrung", ("ja", "nein")),
        ("Widerspruchsfrist", ("14 Tage", "1 Monat")),
        ("consent_no", ("C-17", "C-18")),
        ("retrait", ("20,50", "100")),
    ],
)
def test_a_column_about_something_else_does_not(column, cells):
    assert len(read(column, *cells)) == 2
