// The exchange before the ranks join the real NCCL, with garbage, cut and oversized offers.
#include "engines/nccl/offer.h"

#include <gtest/gtest.h>

#include "malformed.h"

namespace theseus::offer_test {
namespace {

constexpr int32_t kVersion = 22703;

std::string with_id() { return encode(NcclOffer{{}, kVersion, false, "the id of rank 0"}); }

TEST(Offers, TheIdIsThatOfRankZero) {
  const auto agreed = agreed_offer({with_id(), encode(NcclOffer{{}, kVersion, false, "another"})});
  ASSERT_TRUE(agreed.ok()) << agreed.status().message();
  EXPECT_EQ(agreed->id, "the id of rank 0");
}

TEST(Offers, DerivedCommunicatorsCountOnlyIfAllRanksHaveOne) {
  const std::string derived = encode(NcclOffer{{}, kVersion, true});
  EXPECT_TRUE(agreed_offer({derived, derived})->derived);
  EXPECT_FALSE(agreed_offer({derived, with_id()})->derived);
  EXPECT_FALSE(agreed_offer({with_id(), derived})->derived);
}

TEST(Offers, OnlyTheIdAndTheOriginOfAnAcceptedOfferCanDiffer) {
  for (const std::string& bytes : testing::malformed_variants(with_id())) {
    const auto agreed = agreed_offer({bytes, with_id()});
    ASSERT_EQ(agreed_offer({with_id(), bytes}).ok(), agreed.ok());
    if (!agreed.ok()) continue;
    ASSERT_TRUE(bytes == encode(NcclOffer{{}, kVersion, false, agreed->id}) ||
                bytes == encode(NcclOffer{{}, kVersion, true, agreed->id}));
  }
}

TEST(Offers, AMalformedRefusalIsAnErrorThatNamesItsRank) {
  std::vector<std::string> refusals = testing::malformed_variants(encode(NcclOffer{Status::usage("no NCCL")}));
  refusals.push_back(encode(NcclOffer{{Code::InProgress, "wait"}, kVersion}));
  for (const std::string& bytes : refusals) {
    const Status status = agreed_offer({with_id(), bytes}).status();
    ASSERT_TRUE(status.code() > Code::Success && status.code() <= Code::Timeout);
    ASSERT_NE(status.code(), Code::InProgress);
    ASSERT_TRUE(status.message().starts_with("the real NCCL, rank 1: ")) << status.message();
  }
}

}  // namespace
}  // namespace theseus::offer_test
