"""Writes files in the format of Madrid's air-quality data."""

import gzip
from pathlib import Path

STATIONS = """NUMERO;ESTACION;DIRECCION;LONGITUD;LATITUD;ALTITUD;TIPO ESTACION ;NO2;SO2
4;Pza. de Espana;Plaza de Espana;3º 42' 44,09''O;40º 25' 25,87''N;635;UT;1;1
35;Pza. del Carmen;Plaza del Carmen esq. Tres Cruces. ;"3º 42' 11,42""O";40º 25' 9,15''N;659;UF;1;1
47;Mendez Alvaro;C/ Juan de Mariana;3º 41' 12,57'O;40º 23' 53,21''N;599;UF;1;
"""
HEADER = "PROVINCIA;MUNICIPIO;ESTACION;MAGNITUD;PUNTO_MUESTREO;ANO;MES;DIA;" + ";".join(
    f"H{hour:02};V{hour:02}" for hour in range(1, 25)
)


def row(station: int, magnitude: int, day: str, cells: list[tuple[str, str]] | None = None) -> str:
    """Build a CSV row. By default each hour's cell is valid and holds the number of that hour."""
    cells = cells or [(f"{hour:05}", "V") for hour in range(1, 25)]
    year, month, date_ = day.split("-")
    return f"28;079;{station};{magnitude};x;{year};{month};{date_};" + ";".join(f"{v};{f}" for v, f in cells)


def write(folder: Path, name: str, *rows: str, header: str = HEADER, newline: str = "\n") -> None:
    data = (newline.join([header, *rows]) + newline).encode()
    (folder / name).write_bytes(gzip.compress(data) if name.endswith(".gz") else data)
