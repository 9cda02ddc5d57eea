// The kernels without intrinsics: the compiler takes what every processor of the architecture has, such as SSE2.
#define THESEUS_VECTOR_BYTES 16
#include "kernels/reduce_kernels.h"

namespace theseus {

constinit const KernelTable kBaselineKernels = make_table();

}  // namespace theseus
