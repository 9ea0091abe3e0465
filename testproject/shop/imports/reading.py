"""Reads an uploaded CSV file, exactly as the guide to imports and exports does."""

import csv
import io
import re
from itertools import pairwise


class BadFile(Exception):
    pass


def read_rows(file, columns):
    """Yield the number of each row, and its cells by column. None maps to whether it has more."""
    with io.TextIOWrapper(file.storage.open(file.name), encoding="utf-8-sig", newline="") as text:
        try:
            separator = find_separator(text.read(50_000), columns)
            text.seek(0)
            reader = csv.reader(text, delimiter=separator, strict=True)
            header = column_names(next(reader, []))
            for name in columns:
                if header.count(name) != 1:
                    raise BadFile(f'The first row must have one column named "{name}".')
            for number, cells in enumerate(reader, 2):
                if "".join(cells).strip():
                    row = dict(zip(header, cells, strict=False))
                    yield number, row | {None: has_too_many(cells, len(header), separator)}
        except UnicodeError:
            raise BadFile('This is not a CSV file in UTF-8. Save it as "CSV UTF-8".') from None
        except csv.Error as error:
            raise BadFile(f"Check the quotes up to line {reader.line_num}: {error}.") from None


def find_separator(start, columns):
    def fit(separator):
        rows = csv.reader(io.StringIO(start, newline=""), delimiter=separator)
        header = column_names(next(rows, []))
        return len({*header} & {*columns}), len(next(rows, [])) == len(header) > 1

    return max(",;\t", key=fit)


def column_names(cells):
    """Read "Name, first" and "Name (full)" as "name", unless another column has that name."""
    names = [cell.strip().lower() for cell in cells]
    starts = [re.split(r"[,(\r\n]", name)[0].strip() for name in names]
    return [name if start in names else start for name, start in zip(names, starts, strict=True)]


def has_too_many(cells, width, separator):
    """A row may end in a separator, unless it seems to have "Doe, Jane" without quotes."""
    surplus = cells[width:]
    are_words = [any(map(str.isalpha, cell)) and "@" not in cell for cell in cells]
    is_split = any(cell.startswith(" ") and cell.strip() for cell in cells[1:])
    is_split |= separator == "," and any(map(all, pairwise(are_words)))
    return bool("".join(surplus).strip() or (surplus and is_split))
