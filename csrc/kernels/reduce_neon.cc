// The kernels with NEON, which every aarch64 processor has, and its conversions of fp16.
#if defined(__aarch64__)

#define THESEUS_NEON
#define THESEUS_VECTOR_BYTES 16
#include "kernels/reduce_kernels.h"

namespace theseus {

constinit const KernelTable kNeonKernels = make_table();

}  // namespace theseus

#endif
