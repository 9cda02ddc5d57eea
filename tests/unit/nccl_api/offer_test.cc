// The exchange before a fallback to the real NCCL, with garbage, cut and oversized offers.
#include "nccl_api/fallback/offer.h"

#include <gtest/gtest.h>

#include "malformed.h"

namespace theseus::nccl_api {
namespace {

constexpr int32_t kVersion = 22703;
constexpr ncclUniqueId kId = {"the id of rank 0"};

TEST(Offers, TheIdIsThatOfRankZero) {
  const auto id = agreed_id({encode_offer({}, kVersion, kId), encode_offer({}, kVersion, {})});
  ASSERT_TRUE(id.ok()) << id.status().message();
  EXPECT_STREQ(id->internal, kId.internal);
}

TEST(Offers, OnlyTheIdOfAnAcceptedOfferCanDiffer) {
  const std::string valid = encode_offer({}, kVersion, kId);
  for (const std::string& bytes : testing::malformed_variants(valid)) {
    const auto id = agreed_id({bytes, valid});
    ASSERT_EQ(agreed_id({valid, bytes}).ok(), id.ok());
    ASSERT_TRUE(!id.ok() || encode_offer({}, kVersion, *id) == bytes);
  }
}

TEST(Offers, AMalformedRefusalIsAnErrorThatNamesItsRank) {
  const std::string valid = encode_offer({}, kVersion, kId);
  std::vector<std::string> refusals = testing::malformed_variants(encode_offer(Status::usage("no NCCL"), 0, {}));
  refusals.push_back(encode_offer({Code::InProgress, "wait"}, kVersion, {}));
  for (const std::string& bytes : refusals) {
    const Status status = agreed_id({valid, bytes}).status();
    ASSERT_TRUE(status.code() > Code::Success && status.code() <= Code::Timeout);
    ASSERT_NE(status.code(), Code::InProgress);
    ASSERT_TRUE(status.message().starts_with("the real NCCL, rank 1: ")) << status.message();
  }
}

}  // namespace
}  // namespace theseus::nccl_api
