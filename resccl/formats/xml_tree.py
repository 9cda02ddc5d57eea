"""Untrusted XML, read with expat: no DTD, no entities, bounded depth and number of elements.

expat comes with Python, so nothing has to be installed for this. What makes XML dangerous (entities that expand or
that read other files, external DTDs) needs a document type, and a document that has one is refused at its first line.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from xml.parsers import expat

from resccl.formats.common import FormatError, shortened
from theseus_common.files import decode_text

MAX_DEPTH = 8
MAX_ELEMENTS = 500_000
_DECLARES_CODE_PAGE = re.compile(rb"""<\?xml[^>]{0,100}encoding=["'](?!(?i:utf))""")


@dataclass(slots=True)
class Element:
    """An element: its tag, attributes, children and line."""

    tag: str
    attributes: dict[str, str]
    line: int
    children: list[Element] = field(default_factory=list)


class _Reader:
    def __init__(self, name: str, max_depth: int) -> None:
        self.name = name
        self.max_depth = max_depth
        self.root: Element | None = None
        self.open: list[Element] = []
        self.elements = 0
        self.parser = expat.ParserCreate()
        self.parser.SetParamEntityParsing(expat.XML_PARAM_ENTITY_PARSING_NEVER)
        self.parser.buffer_text = True
        self.parser.StartElementHandler = self.start
        self.parser.EndElementHandler = self.end
        self.parser.CharacterDataHandler = self.text
        self.parser.StartDoctypeDeclHandler = self.doctype
        self.parser.EntityDeclHandler = self.entity

    def refuse(self, why: str) -> FormatError:
        return FormatError(f"{self.name}, line {self.parser.CurrentLineNumber}: {why}")

    def doctype(self, name: str, system: str | None, public: str | None, internal: bool) -> None:
        raise self.refuse("it declares a document type; none is needed, remove the DOCTYPE")

    def entity(self, name: str, *_: object) -> None:
        raise self.refuse(f"it declares the entity {shortened(name)!r}; none is needed")

    def start(self, tag: str, attributes: dict[str, str]) -> None:
        self.elements += 1
        if self.elements > MAX_ELEMENTS:
            raise self.refuse(f"it has more than {MAX_ELEMENTS} elements")
        if len(self.open) >= self.max_depth:
            raise self.refuse(f"its elements nest deeper than {self.max_depth}")
        element = Element(tag, attributes, self.parser.CurrentLineNumber)
        if self.open:
            self.open[-1].children.append(element)
        else:
            self.root = element
        self.open.append(element)

    def end(self, tag: str) -> None:
        self.open.pop()

    def text(self, data: str) -> None:
        if not data.isspace():
            raise self.refuse(f"it has text between its elements: {shortened(data.strip())!r}")


def read_xml(data: bytes, name: str, max_depth: int = MAX_DEPTH) -> Element:
    """The root element of the XML document `data`. FormatError names `name`, the line and what is wrong."""
    reader = _Reader(name, max_depth)
    document: str | bytes
    try:
        document = decode_text(data)  # whatever it declares: editors change the encoding and leave the declaration
    except ValueError as error:
        if not _DECLARES_CODE_PAGE.match(data):
            raise FormatError(f"{name}: {error}") from None
        document = data
    if (
        isinstance(document, str)
        and document.count("<") - document.count("</") - document.count("<!") > MAX_ELEMENTS + 1
    ):
        raise FormatError(f"{name}: it has more than {MAX_ELEMENTS} elements")  # parsing that many takes seconds
    try:
        reader.parser.Parse(document, True)
    except expat.ExpatError as error:
        raise FormatError(f"{name}, line {error.lineno}: it is no XML: {expat.ErrorString(error.code)}") from None
    except (LookupError, ValueError) as error:
        if isinstance(error, FormatError):
            raise
        raise FormatError(f"{name}: its encoding cannot be read: {error}") from None
    if reader.root is None:
        raise FormatError(f"{name}: it holds no element")
    return reader.root
