"""Files of contacts as spreadsheets save them, and what an import must make of each."""

import io
import zipfile
from typing import NamedTuple

ANN, BOB = "ann@acme.example", "bob@initech.example"
CLEAN = f"email,name\r\n{ANN},Ann\r\n{BOB},Bob Müller\r\n"
NOT_UTF8 = 'Save it as "CSV UTF-8".'


class File(NamedTuple):
    name: str
    content: bytes
    emails: list[str]
    # Why the file is refused, or a row is skipped.
    reason: str = ""

    @property
    def is_refused(self):
        return not self.emails


def workbook():
    with zipfile.ZipFile(content := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(zipfile.ZipInfo("xl/worksheets/sheet1.xml"), CLEAN, zipfile.ZIP_DEFLATED)
    return content.getvalue()


FILES = [
    File("header.csv", CLEAN.replace("email,name", "Email, NAME").encode(), [ANN, BOB]),
    File("semicolons.csv", CLEAN.replace(",", ";").encode("utf-8-sig"), [ANN, BOB]),
    File("empty-rows.csv", CLEAN.replace("\r\n", "\r\n,\r\n\r\n").encode(), [ANN, BOB]),
    File("blank-name.csv", CLEAN.replace(",Ann", ",").encode(), [ANN, BOB]),
    File("blank-email.csv", CLEAN.replace(ANN, "").encode(), [BOB], "This field is required."),
    File("surplus.csv", CLEAN.replace("Ann", "Lee, Ann").encode(), [BOB], "Too many cells."),
    File("shift.csv", f"email,name,note\n{ANN},Lee, Ann,\n{BOB},Bob,".encode(), [BOB], "Too many"),
    File("tight.csv", f"email,name,note\n{ANN},Lee,Ann,\n{BOB},Bob,".encode(), [BOB], "Too many"),
    File("last-separator.csv", f"email,name\n{ANN},Ann,\n{BOB},Bob,".encode(), [ANN, BOB]),
    File("comma-in-header.csv", f"Name, first;Email\nAnn;{ANN}\nBob;{BOB}".encode(), [ANN, BOB]),
    File("two-lines.csv", f'"Our\nID";Email;Name\n1;{ANN};Ann\n2;{BOB};Bob'.encode(), [ANN, BOB]),
    File("similar.csv", f"email (old),email,name\n{BOB},{ANN},Ann".encode(), [ANN]),
    File("cp1252.csv", CLEAN.encode("cp1252"), [], NOT_UTF8),
    File("workbook.xlsx", workbook(), [], NOT_UTF8),
    File("title.csv", f"Contacts\r\n{CLEAN}".encode(), [], 'one column named "email"'),
    File("open-quote.csv", CLEAN.replace("Ann", '"Ann').encode(), [], "Check the quotes"),
]
