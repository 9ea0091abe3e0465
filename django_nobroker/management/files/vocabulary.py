"""Words that are common in column names, in English and a few other languages.

They decide only where the values cannot: nothing else tells "Kunde,Stadt" from "Ann,Bonn", or the
price "12,50" from the orders "12,15". If a word is missing here, such a file needs an option.
"""

from __future__ import annotations

import re

QUANTITIES = """
    $ % amount area average balance budget cost count credit debit discount distance duration eur
    fee gbp gross height hours income kg km lat latitude length lng lon longitude net percent
    population price profit qty quantity rate rating revenue salary sales score size stock subtotal
    sum tax temp temperature total usd value vat views volume weight width £ €
    anzahl betrag brutto einzelpreis gehalt gewicht kosten menge netto preis rabatt saldo summe
    umsatz wert montant poids prix quantité cantidad importe monto peso precio valor preço importo
    prezzo bedrag prijs belopp pris cena kwota сумма цена
"""
IDENTIFIERS = """
    account api build chapter code firmware groups id ids ip isbn items orders phone products python
    ref release rev revision sdk section sku tags users v ver version zip
"""
# These are also common as values, as in "Ann,Manager".
ROLES = """
    active admin artist author billing client customer editor employee home manager office owner
    player sales service shipping staff student supplier user vendor
"""
OTHER_WORDS = """
    action address album animal answer assignee body brand campaign capital category channel city
    class color colour comment company contact content country coupon course currency date day
    department description destination domain email event field file first from fruit full gender
    genre group handle host image invoice iso item job key keyword kind label lang language last
    level link locale location login mail make message method model month name note number order
    organization page password path person photo plan position priority product project query
    question queue reason recipient region repo result role sender site slug source state status
    street subject summary tag target task team template tenant term text tier time title to token
    topic town type unit url word year
    abteilung adresse anrede artikel bemerkung beschreibung betreff bezeichnung farbe firma
    kategorie kunde land mitarbeiter ort produkt sprache stadt strasse titel typ
    catégorie nom pays prénom produit société statut titre ville
    apellido categoría ciudad cliente descripción dirección empresa estado nombre país producto
    cidade nome produto città cognome prodotto achternaam klant naam plaats stad voornaam
    kund namn navn nimi imię klient miasto nazwa nazwisko jméno město isim şehir
    город имя клиент название фамилия 名称 城市 姓名 客户 住所 名前 氏名 이름 주소
"""
# The labels of rows that sum up other rows.
TOTALS = """
    average avg mean overall subtotal subtotals sum total totals
    durchschnitt ergebnis gesamt gesamtbetrag gesamtergebnis gesamtsumme insgesamt summe
    zwischensumme somme totaux suma totales soma totale totaal eindtotaal summa totalt yhteensä
    razem celkem toplam összesen итог итого всего 合計 合计 小計 小计 総計 总计 總計 합계 총계
"""
_TOTALS = set(TOTALS.split())
# Words that may accompany such a label, as in "Grand total".
_WITH_TOTALS = {"all", "general", "genel", "geral", "grand", "général", "sous", "sub", "общий"}
_QUANTITIES = set(QUANTITIES.split())
_IDENTIFIERS = set(IDENTIFIERS.split())
_ROLES = set(ROLES.split())
_ALL = {*_QUANTITIES, *_IDENTIFIERS, *_ROLES, *OTHER_WORDS.split()}
# For compounds such as Gesamtpreis. Shorter words end other words by chance.
_QUANTITY_ENDINGS = tuple(word for word in _QUANTITIES if len(word) > 4)


def is_common(name: str) -> bool:
    """Return whether this is a usual name for a column."""
    if not (words := _words(name)) or re.search(r"[\d@/]", name):
        return False
    text = " ".join(words)
    if "." not in name and re.fullmatch(r".*name|.* (id|code|key|type|no|nr)|e mail", text):
        return True
    return all(word in _ALL or word.removesuffix("s") in _ALL for word in words)


def is_rarely_a_value(name: str) -> bool:
    """Return whether this name alone suggests that its row is a header."""
    return is_common(name) and _words(name)[-1] not in _ROLES


def is_identifier(name: str) -> bool:
    """Return whether a column with this name holds IDs or versions, which have no fractions."""
    return not _IDENTIFIERS.isdisjoint(_words(name)[-1:]) or "version" in _words(name)


def is_key(name: str) -> bool:
    """Return whether a column with this name identifies a record, so that nobody adds it up."""
    return not {"code", "id", "key", "pk", "sku"}.isdisjoint(_words(name)[-1:])


def is_list(name: str) -> bool:
    """Return whether a column with this name holds several values in each cell."""
    return _words(name)[-1:] == ["ids"]


def is_quantity(name: str) -> bool:
    """Return whether a column with this name holds amounts or measurements."""
    return not is_identifier(name) and any(
        word in _QUANTITIES or word.endswith(_QUANTITY_ENDINGS) for word in _words(name)
    )


def has_total(text: str) -> bool:
    """Return whether a value may label a total, such as "North total"."""
    return len(text) < 80 and not _TOTALS.isdisjoint(_words(text))


def is_total(text: str) -> bool:
    """Return whether a value is only the label of a total, such as "Total (3 rows):"."""
    words = _words(re.sub(r"\(.*\)", "", text[:80]))
    return has_total(text) and {*words} <= _TOTALS | _WITH_TOTALS | {"$", "€", "£"}


def _words(name: str) -> list[str]:
    return re.findall(r"[^\W\d_]+|[€$£%]", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).casefold())
