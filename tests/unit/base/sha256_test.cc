// SHA-256 and HMAC give the published values.
#include "base/sha256.h"

#include <gtest/gtest.h>

namespace theseus {
namespace {

std::string hexadecimal(const std::string& bytes) {
  std::string text;
  for (const unsigned char byte : bytes) text += {"0123456789abcdef"[byte >> 4], "0123456789abcdef"[byte & 15]};
  return text;
}

TEST(Sha256, MatchesTheExamplesOfFips180AndRfc4231) {
  EXPECT_EQ(hexadecimal(sha256("abc")), "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad");
  EXPECT_EQ(hexadecimal(sha256(std::string(1000000, 'a'))),
            "cdc76e5c9914fb9281a1c7e284d73e67f1809a48a497200e046d39ccc7112cd0");
  EXPECT_EQ(hexadecimal(hmac_sha256("Jefe", "what do ya want for nothing?")),
            "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843");
}

// The expected value is the same loop over Python's hmac.digest.
TEST(Sha256, KeysAndMessagesOfEveryLengthAroundABlockMatchPython) {
  std::string chain;
  for (size_t length = 0; length < 200; ++length) {
    chain = hmac_sha256(chain.append(length, 'k'), std::string(length, 'm'));
  }
  EXPECT_EQ(hexadecimal(chain), "f1f036058ee41b75d68b784ff5c8f052373729e4ca8576f8d9882e72a2e2cd11");
}

TEST(Sha256, EveryCpuGivesTheSameDigests) {
  std::string message;
  while (message.size() < 1000) {
    const std::string digest = portable_sha256(message);
    ASSERT_EQ(hexadecimal(sha256(message)), hexadecimal(digest)) << message.size() << " bytes";
    message.push_back(digest[0]);
  }
}

TEST(Sha256, DigestsAreEqualOnlyInFull) {
  EXPECT_TRUE(digests_equal("abc", "abc"));
  for (const char* other : {"", "ab", "abd", "bbc", "abcd"}) EXPECT_FALSE(digests_equal("abc", other));
}

}  // namespace
}  // namespace theseus
