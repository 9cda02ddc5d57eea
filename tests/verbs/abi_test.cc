// Our declarations of libibverbs' binary interface, against rdma-core's header.
#include "drivers/verbs/abi.h"

#include <gtest/gtest.h>
#include <infiniband/verbs.h>

#include <cstddef>

namespace theseus::verbs::abi {
namespace {

#define EXPECT_FIELD(ours, our_field, theirs, their_field)             \
  EXPECT_EQ(offsetof(ours, our_field), offsetof(theirs, their_field)); \
  EXPECT_EQ(sizeof(ours::our_field), sizeof(theirs::their_field))

TEST(VerbsAbi, StructsThatWeAllocateAreLargeEnough) {
  EXPECT_EQ(sizeof(Completion), sizeof(ibv_wc));
  EXPECT_EQ(sizeof(Segment), sizeof(ibv_sge));
  EXPECT_EQ(sizeof(SendRequest), sizeof(ibv_send_wr));
  EXPECT_EQ(sizeof(ReceiveRequest), sizeof(ibv_recv_wr));
  EXPECT_EQ(sizeof(PairAttributes), sizeof(ibv_qp_attr));
  EXPECT_EQ(sizeof(PairDescription), sizeof(ibv_qp_init_attr));
  EXPECT_EQ(sizeof(DeviceAttributes), sizeof(ibv_device_attr));
  EXPECT_EQ(sizeof(Event), sizeof(ibv_async_event));
  EXPECT_EQ(sizeof(Ece), sizeof(ibv_ece));
  EXPECT_GE(sizeof(PortAttributes), sizeof(ibv_port_attr));
}

TEST(VerbsAbi, DevicesAndPorts) {
  EXPECT_FIELD(Device, transport_type, ibv_device, transport_type);
  EXPECT_FIELD(Device, name, ibv_device, name);
  EXPECT_FIELD(Device, path, ibv_device, ibdev_path);
  EXPECT_FIELD(DeviceAttributes, system_guid, ibv_device_attr, sys_image_guid);
  EXPECT_FIELD(DeviceAttributes, max_pairs, ibv_device_attr, max_qp);
  EXPECT_FIELD(DeviceAttributes, ports, ibv_device_attr, phys_port_cnt);
  EXPECT_FIELD(PortAttributes, active_mtu, ibv_port_attr, active_mtu);
  EXPECT_FIELD(PortAttributes, gids, ibv_port_attr, gid_tbl_len);
  EXPECT_FIELD(PortAttributes, lid, ibv_port_attr, lid);
  EXPECT_FIELD(PortAttributes, link_layer, ibv_port_attr, link_layer);
  EXPECT_FIELD(PortAttributes, flags, ibv_port_attr, flags);
  EXPECT_FIELD(Context, event_fd, ibv_context, async_fd);
  EXPECT_EQ(offsetof(Context, poll), offsetof(ibv_context, ops.poll_cq));
  EXPECT_EQ(offsetof(Context, notify), offsetof(ibv_context, ops.req_notify_cq));
  EXPECT_EQ(offsetof(Context, post_send), offsetof(ibv_context, ops.post_send));
  EXPECT_EQ(offsetof(Context, post_receive), offsetof(ibv_context, ops.post_recv));
  EXPECT_FIELD(Channel, fd, ibv_comp_channel, fd);
  EXPECT_FIELD(Memory, local_key, ibv_mr, lkey);
  EXPECT_FIELD(Memory, remote_key, ibv_mr, rkey);
}

TEST(VerbsAbi, QueuePairs) {
  EXPECT_FIELD(Pair, number, ibv_qp, qp_num);
  EXPECT_FIELD(PairDescription, capacity, ibv_qp_init_attr, cap);
  EXPECT_FIELD(PairDescription, signal_all, ibv_qp_init_attr, sq_sig_all);
  EXPECT_FIELD(PairAttributes, mtu, ibv_qp_attr, path_mtu);
  EXPECT_FIELD(PairAttributes, receive_psn, ibv_qp_attr, rq_psn);
  EXPECT_FIELD(PairAttributes, send_psn, ibv_qp_attr, sq_psn);
  EXPECT_FIELD(PairAttributes, access, ibv_qp_attr, qp_access_flags);
  EXPECT_FIELD(PairAttributes, path, ibv_qp_attr, ah_attr);
  EXPECT_FIELD(PairAttributes, pkey_index, ibv_qp_attr, pkey_index);
  EXPECT_FIELD(PairAttributes, reads, ibv_qp_attr, max_rd_atomic);
  EXPECT_FIELD(PairAttributes, rnr_timer, ibv_qp_attr, min_rnr_timer);
  EXPECT_FIELD(PairAttributes, timeout, ibv_qp_attr, timeout);
  EXPECT_FIELD(PairAttributes, rnr_retries, ibv_qp_attr, rnr_retry);
  EXPECT_FIELD(Path, lid, ibv_ah_attr, dlid);
  EXPECT_FIELD(Path, service_level, ibv_ah_attr, sl);
  EXPECT_FIELD(Path, is_global, ibv_ah_attr, is_global);
  EXPECT_FIELD(GlobalRoute, traffic_class, ibv_global_route, traffic_class);
  EXPECT_FIELD(Capacity, inline_bytes, ibv_qp_cap, max_inline_data);
  EXPECT_FIELD(Ece, vendor, ibv_ece, vendor_id);
  EXPECT_FIELD(Ece, options, ibv_ece, options);
  EXPECT_FIELD(Ece, mask, ibv_ece, comp_mask);
  EXPECT_FIELD(SendRequest, flags, ibv_send_wr, send_flags);
  EXPECT_FIELD(SendRequest, immediate, ibv_send_wr, imm_data);
  EXPECT_EQ(offsetof(SendRequest, remote_key), offsetof(ibv_send_wr, wr.rdma.rkey));
  EXPECT_FIELD(Completion, immediate, ibv_wc, imm_data);
}

TEST(VerbsAbi, Numbers) {
  const std::pair<int, int> pairs[] = {{kPortActive, IBV_PORT_ACTIVE},
                                       {kTransportIb, IBV_TRANSPORT_IB},
                                       {kInfiniband, IBV_LINK_LAYER_INFINIBAND},
                                       {kEthernet, IBV_LINK_LAYER_ETHERNET},
                                       {kGrhRequired, IBV_QPF_GRH_REQUIRED},
                                       {kReliableConnection, IBV_QPT_RC},
                                       {kInit, IBV_QPS_INIT},
                                       {kReadyToReceive, IBV_QPS_RTR},
                                       {kReadyToSend, IBV_QPS_RTS},
                                       {kLocalWrite, IBV_ACCESS_LOCAL_WRITE},
                                       {kRemoteWrite, IBV_ACCESS_REMOTE_WRITE},
                                       {kRemoteRead, IBV_ACCESS_REMOTE_READ},
                                       {kRead, IBV_WR_RDMA_READ},
                                       {kRelaxedOrdering, IBV_ACCESS_RELAXED_ORDERING},
                                       {kWriteWithImmediate, IBV_WR_RDMA_WRITE_WITH_IMM},
                                       {kWrite, IBV_WR_RDMA_WRITE},
                                       {kSignalled, IBV_SEND_SIGNALED},
                                       {kInline, IBV_SEND_INLINE},
                                       {kState, IBV_QP_STATE},
                                       {kAccess, IBV_QP_ACCESS_FLAGS},
                                       {kPkeyIndex, IBV_QP_PKEY_INDEX},
                                       {kPort, IBV_QP_PORT},
                                       {kAddress, IBV_QP_AV},
                                       {kMtu, IBV_QP_PATH_MTU},
                                       {kTimeout, IBV_QP_TIMEOUT},
                                       {kRetries, IBV_QP_RETRY_CNT},
                                       {kRnrRetries, IBV_QP_RNR_RETRY},
                                       {kReceivePsn, IBV_QP_RQ_PSN},
                                       {kReads, IBV_QP_MAX_QP_RD_ATOMIC},
                                       {kRnrTimer, IBV_QP_MIN_RNR_TIMER},
                                       {kSendPsn, IBV_QP_SQ_PSN},
                                       {kPeerReads, IBV_QP_MAX_DEST_RD_ATOMIC},
                                       {kPeerNumber, IBV_QP_DEST_QPN}};
  for (const auto& [ours, theirs] : pairs) EXPECT_EQ(ours, theirs);
}

}  // namespace
}  // namespace theseus::verbs::abi
