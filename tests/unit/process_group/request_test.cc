// Which failures get a phrase of gloo's. tests/torch/test_programs.py provokes the usual ones.
#include "process_group/request.h"

#include <gtest/gtest.h>

namespace theseus::pg {
namespace {

TEST(GlooPhrases, AFailureThatIsNeitherADepartureNorATimeoutHasNone) {
  for (const char* text : {"malformed frame from rank 1", "mismatched calls: rank 0 called all_reduce",
                           "cannot reach rank 1: No route to host"}) {
    EXPECT_EQ(with_gloo_phrase(Status::remote(text)), text);
  }
}

}  // namespace
}  // namespace theseus::pg
