#include "base/frame.h"

#include <gtest/gtest.h>

#include <vector>

namespace theseus {
namespace {

TEST(Frames, HaveALengthAndATypeInFront) {
  EXPECT_EQ(encode_frame(0x0102, "abc"), std::string("\3\0\0\0\2\1\0\0abc", 11));
}

TEST(Frames, DecodeAlikeInPiecesOfAnySize) {
  const std::vector<std::string> payloads = {"", "x", std::string(100, 'y'), ""};
  std::string stream;
  for (uint32_t type = 0; type < payloads.size(); ++type) stream += encode_frame(type, payloads[type]);
  for (size_t piece = 1; piece <= stream.size(); ++piece) {
    FrameDecoder decoder(100);
    std::vector<std::string> decoded;
    for (size_t at = 0; at < stream.size(); at += piece) {
      decoder.feed(&stream[at], std::min(piece, stream.size() - at));
      while (const std::optional<Frame> frame = decoder.next()) {
        EXPECT_EQ(frame->type, decoded.size());
        decoded.push_back(frame->payload);
      }
    }
    EXPECT_EQ(decoded, payloads) << piece;
  }
}

TEST(Frames, AnOversizedOneIsRefusedFromItsHeaderOn) {
  const std::string stream = encode_frame(1, "ok") + encode_frame(2, "long");
  FrameDecoder decoder(3);
  decoder.feed(stream.data(), stream.size() - 4);
  EXPECT_FALSE(decoder.oversized());
  EXPECT_TRUE(decoder.next().has_value());
  EXPECT_TRUE(decoder.oversized());
  decoder.feed("long", 4);
  EXPECT_FALSE(decoder.next().has_value());
}

TEST(Frames, MissingNeverReachesIntoTheNextFrame) {
  const std::string stream = encode_frame(1, "abc");
  FrameDecoder decoder(3);
  decoder.feed(stream.data(), 5);
  EXPECT_EQ(decoder.missing(), 3U);
  decoder.feed(&stream[5], 4);
  EXPECT_EQ(decoder.missing(), 2U);
}

}  // namespace
}  // namespace theseus
