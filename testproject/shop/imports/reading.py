"""Reads an uploaded CSV file, exactly as the guide to imports and exports does."""

import csv
import io


class BadFile(Exception):
    pass


def read_rows(file, columns):
    """Yield the number of each row, and its cells by column. Surplus cells are under None."""
    with io.TextIOWrapper(file.storage.open(file.name), encoding="utf-8-sig", newline="") as text:
        try:
            separator = max(",;\t", key=text.readline().count)
            text.seek(0)
            reader = csv.reader(text, delimiter=separator, strict=True)
            header = [name.strip().lower() for name in next(reader, [])]
            for name in columns:
                if header.count(name) != 1:
                    raise BadFile(f'The first row must have one column named "{name}".')
            for number, cells in enumerate(reader, 2):
                if "".join(cells).strip():
                    surplus = "".join(cells[len(header) :]).strip()
                    yield number, dict(zip(header, cells, strict=False)) | {None: surplus}
        except UnicodeError:
            raise BadFile('This is not a CSV file in UTF-8. Save it as "CSV UTF-8".') from None
        except csv.Error as error:
            raise BadFile(f"Check the quotes up to line {reader.line_num}: {error}.") from None
