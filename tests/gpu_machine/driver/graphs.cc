// Stream capture, and the nodes that NCCL adds by hand to a graph under capture.
//
// The emulator's nodes get their edges when they are made. So a node that is added by hand joins the emulator's graph
// only when a stream depends on it, or at the end of the capture.
#include <atomic>
#include <deque>
#include <functional>
#include <thread>

#include "gpu_machine/driver/state.h"

namespace gpu_machine {

using theseus::cuda::EmuGraph;
using theseus::cuda::EmuStream;

struct Node {
  std::optional<size_t> number;  // in the emulator's graph
  std::vector<Node*> after;
  std::function<int(Stream)> enqueue;
};

struct UserObject {
  HostWork destroy;
};

// Also stands for its executable form.
struct Graph {
  std::shared_ptr<EmuGraph> emulated;
  int device = 0;
  int mode = 0;
  std::recursive_mutex mutex;
  std::deque<Node> nodes;
  std::map<Stream, std::vector<Node*>> last_nodes;  // what cuStreamGetCaptureInfo has returned
  std::vector<Stream> streams;                      // one for each node added by hand, so that only edges order them
  EmuGraph::Nodes loose_ends;  // added by hand or dropped from a stream: the first stream need not wait for them
  std::vector<UserObject*> objects;
  Event last_launch = nullptr;
  std::atomic<int> handles{1};  // its own, and one for each executable form
};

namespace {

enum CaptureMode : uint8_t { kGlobal, kThreadLocal, kRelaxed };

// By id.
Table<uint64_t, Graph*>& captures() {
  static auto& all = *new Table<uint64_t, Graph*>;
  return all;
}
std::atomic<int> global_captures;
thread_local int own_captures;
thread_local int capture_mode = kGlobal;

// Only for a stream under capture, which is never a default stream.
EmuStream& emulated(Stream stream) { return *reinterpret_cast<EmuStream*>(stream); }

Graph* graph_on(Stream stream) {
  const Result<theseus::cuda::Capture> capture = gpus().capture(device_of(stream), stream);
  return capture.ok() ? captures().get(capture->id).value_or(nullptr) : nullptr;
}

void count_capture(int mode, int change) {
  global_captures += mode == kGlobal ? change : 0;
  own_captures += mode != kRelaxed ? change : 0;
}

int numbers_of(Graph& graph, const std::vector<Node*>& nodes, EmuGraph::Nodes& numbers);

int add_to_emulator(Graph& graph, Node& node) {
  if (node.number.has_value()) return kSuccess;
  EmuGraph::Nodes after;
  CUDA_TRY(numbers_of(graph, node.after, after));
  Stream stream = nullptr;
  CUDA_TRY(cuStreamCreateWithPriority(&stream, 1, 0));
  graph.streams.push_back(stream);
  CUDA_TRY(told(emulated(stream).join_capture(graph.emulated, after)));
  const int error = node.enqueue(stream);
  if (error == kSuccess) node.number = *emulated(stream).last_nodes().begin();
  graph.loose_ends.merge(emulated(stream).last_nodes());
  emulated(stream).leave_capture();
  return error;
}

int numbers_of(Graph& graph, const std::vector<Node*>& nodes, EmuGraph::Nodes& numbers) {
  for (Node* node : nodes) {
    CUDA_TRY(add_to_emulator(graph, *node));
    numbers.insert(node->number.value_or(0));
  }
  return kSuccess;
}

int add_node(Node** out, Graph* graph, Node** after, size_t count, std::function<int(Stream)> enqueue) {
  const std::lock_guard lock(graph->mutex);
  return set(out, &graph->nodes.emplace_back(Node{std::nullopt, {after, after + count}, std::move(enqueue)}));
}

// Like CUDA, on a thread of its own once all launches are done.
int release(Graph* graph) {
  if (--graph->handles > 0) return kSuccess;
  std::thread([graph] {
    cuCtxSetCurrent(graph->device + 1);
    if (graph->last_launch != nullptr) {
      cuEventSynchronize(graph->last_launch);
      cuEventDestroy_v2(graph->last_launch);
    }
    for (const UserObject* object : graph->objects) {
      object->destroy.call(object->destroy.argument);
      delete object;
    }
    for (const Stream stream : graph->streams) cuStreamDestroy_v2(stream);
    delete graph;
  }).detach();
  return kSuccess;
}

}  // namespace

int check_not_capturing() {
  if (capture_mode == kRelaxed || (own_captures == 0 && (capture_mode == kThreadLocal || global_captures == 0))) {
    return kSuccess;
  }
  gpus().spoil_captures();
  told(Status::usage("this thread's capture mode forbids a call that it made during a capture"));
  return kNotUnderCapture;
}

extern "C" {

int cuThreadExchangeStreamCaptureMode(int* mode) {
  std::swap(*mode, capture_mode);
  return kSuccess;
}

int cuStreamBeginCapture_v2(Stream stream, int mode) { return cuStreamBeginCapture(stream, mode); }
int cuStreamBeginCapture(Stream stream, int mode) {
  CUDA_TRY(told(gpus().begin_capture(device_of(stream), stream)));
  auto* const graph = new Graph;
  graph->emulated = emulated(stream).graph();
  graph->device = device_of(stream);
  graph->mode = mode;
  captures().put(graph->emulated->id(), graph);
  count_capture(mode, 1);
  return kSuccess;
}

int cuStreamEndCapture(Stream stream, Graph** out) {
  Graph* const graph = graph_on(stream);
  if (graph == nullptr) return kInvalidValue;
  captures().erase(graph->emulated->id());
  count_capture(graph->mode, -1);
  CUDA_TRY(told(emulated(stream).join_capture(graph->emulated, graph->loose_ends)));
  CUDA_TRY(told(gpus().end_capture(graph->device, stream).status()));
  for (Node& node : graph->nodes) CUDA_TRY(add_to_emulator(*graph, node));
  return set(out, graph);
}

int cuStreamGetCaptureInfo_v2(Stream stream, int* state, uint64_t* id, Graph** out, Node*** last, size_t* count) {
  theseus::cuda::Capture capture;
  CUDA_TRY(give(gpus().capture(device_of(stream), stream), &capture));
  set(state, static_cast<int>(capture.state));
  set(id, capture.id);
  Graph* const graph = captures().get(capture.id).value_or(nullptr);
  set(out, graph);
  if (graph == nullptr) return set(count, 0);
  const std::lock_guard lock(graph->mutex);
  std::vector<Node*>& nodes = graph->last_nodes[stream];
  nodes.clear();
  for (const size_t number : emulated(stream).last_nodes()) {
    nodes.push_back(&graph->nodes.emplace_back(Node{number, {}, {}}));
  }
  set(last, nodes.data());
  return set(count, nodes.size());
}

int cuStreamUpdateCaptureDependencies(Stream stream, Node** nodes, size_t count, unsigned flags) {
  Graph* const graph = graph_on(stream);
  if (graph == nullptr) return kInvalidValue;
  const std::lock_guard lock(graph->mutex);
  EmuGraph::Nodes numbers;
  CUDA_TRY(numbers_of(*graph, {nodes, nodes + count}, numbers));
  if (const bool replaces = flags == 1; replaces) {
    graph->loose_ends.merge(emulated(stream).last_nodes());
    emulated(stream).leave_capture();
  }
  return told(emulated(stream).join_capture(graph->emulated, numbers));
}

int cuGraphAddDependencies(Graph* graph, Node** from, Node** to, size_t count) {
  const std::lock_guard lock(graph->mutex);
  for (size_t edge = 0; edge < count; ++edge) {
    if (to[edge]->number.has_value()) return told(Status::usage("cannot add an edge to a node that a stream has used"));
    to[edge]->after.push_back(from[edge]);
  }
  return kSuccess;
}

int cuGraphAddEventRecordNode(Node** out, Graph* graph, Node** after, size_t count, Event event) {
  return add_node(out, graph, after, count, [event](Stream on) { return cuEventRecordWithFlags(event, on, 1); });
}
int cuGraphAddEventWaitNode(Node** out, Graph* graph, Node** after, size_t count, Event event) {
  return add_node(out, graph, after, count, [event](Stream on) { return cuStreamWaitEvent(on, event, 1); });
}
int cuGraphAddHostNode(Node** out, Graph* graph, Node** after, size_t count, const HostWork* work) {
  return add_node(out, graph, after, count,
                  [work = *work](Stream on) { return cuLaunchHostFunc(on, work.call, work.argument); });
}

// Only an object that one graph owns.
int cuUserObjectCreate(UserObject** out, void* argument, void (*destroy)(void*), unsigned references,
                       unsigned /*flags*/) {
  if (references != 1) return kNotSupported;
  *out = new UserObject{{destroy, argument}};
  return kSuccess;
}
int cuGraphRetainUserObject(Graph* graph, UserObject* object, unsigned count, unsigned flags) {
  if (const bool moves = flags == 1; count != 1 || !moves) return kNotSupported;
  const std::lock_guard lock(graph->mutex);
  graph->objects.push_back(object);
  return kSuccess;
}

// Only their number.
int cuGraphGetNodes(Graph* graph, Node** nodes, size_t* count) {
  return nodes != nullptr ? kNotSupported : set(count, graph->emulated->size());
}
int cuGraphInstantiateWithFlags(Graph** out, Graph* graph, uint64_t /*flags*/) {
  ++graph->handles;
  return set(out, graph);
}

// As in CUDA, a launch waits for the graph's previous one, whatever its stream.
int cuGraphLaunch(Graph* graph, Stream stream) {
  const std::lock_guard lock(graph->mutex);
  if (graph->last_launch == nullptr) CUDA_TRY(cuEventCreate(&graph->last_launch, 2));
  CUDA_TRY(cuStreamWaitEvent(stream, graph->last_launch, 0));
  CUDA_TRY(told(gpus().replay(device_of(stream), graph->emulated, stream)));
  return cuEventRecordWithFlags(graph->last_launch, stream, 0);
}
int cuGraphExecDestroy(Graph* graph) { return release(graph); }
int cuGraphDestroy(Graph* graph) { return release(graph); }

}  // extern "C"

}  // namespace gpu_machine
