"""`python -m theseus_py.torch`: compiles the backend now, for an image that will have no compiler; prints the file."""

import sys

from theseus_py.torch.extension import Unavailable
from theseus_py.torch.factory import compiled_file

try:
    print(compiled_file(retry=True))
except Unavailable as reason:
    sys.exit(f"theseus: the torch backend cannot be compiled: {reason}")
