// _core.Communicator: making, splitting and ending communicators. bind_collectives.cc adds the calls.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstring>

#include "base/clock.h"
#include "base/env.h"
#include "bindings/handle.h"
#include "bindings/module.h"
#include "bootstrap/rendezvous/rendezvous.h"
#include "ranks/priority/coflow.h"

namespace py = pybind11;

namespace theseus::bindings {

Handle::~Handle() {
  if (communicator_ == nullptr) return;
#if PY_VERSION_HEX >= 0x030D0000
  const bool finalizing = Py_IsFinalizing() != 0;
#else
  const bool finalizing = _Py_IsFinalizing() != 0;
#endif
  // At exit the operating system frees everything, and waiting for peers here could hang.
  if (finalizing) return;
  Communicator* communicator = take();
  py::gil_scoped_release release;
  // Outstanding work gets a limited time to end. The last reference is gone, so nothing could interrupt a wait for
  // peers that never come.
  const Deadline deadline = Deadline::after(settings::heartbeat_timeout());
  const InterruptScope bounded([&deadline] { return deadline.expired(); });
  (void)Communicator::destroy(communicator);
}

void Handle::refuse_use() const {
  throw StatusError(Status::usage(communicator_ == nullptr
                                      ? "this communicator has been destroyed or aborted; make a new one"
                                      : "a signal handler cannot use a communicator while one of its calls waits, "
                                        "except to abort or revoke it: set a flag, and act on it after the call"));
}

Communicator* Handle::take() {
  *outcome_ = {nullptr, gpu_ == nullptr ? Status() : communicator_->failure()};
  return std::exchange(communicator_, nullptr);
}

void Handle::end(bool abort) {
  if (!is_open()) return;
  const bool deferred = BlockingCall::inside_call_of(communicator_);
  Communicator* const communicator = take();
  const std::shared_ptr<Outcome> outcome = outcome_;
  if ((abort || deferred) && outcome->last.ok()) outcome->last = Status::usage("this communicator was aborted");
  if (deferred) return BlockingCall::abort_after_call(communicator);
  const Status status = BlockingCall::run(
      {}, [&] { return abort ? Communicator::abort(communicator) : Communicator::destroy(communicator); });
  if (outcome->last.ok()) outcome->last = status;
  check(status);
}

UniqueId unique_id_of(const py::bytes& bytes) {
  const std::string_view text = bytes;
  UniqueId id;
  if (text.size() != sizeof(id.bytes)) {
    throw StatusError(Status::argument("init: unique_id has " + std::to_string(text.size()) + " bytes, not " +
                                       std::to_string(sizeof(id.bytes)) + "; pass what create_unique_id() returned"));
  }
  std::memcpy(id.bytes, text.data(), sizeof(id.bytes));
  return id;
}

namespace {

// Null becomes None.
std::unique_ptr<Handle> handle_of(Result<Communicator*> made) {
  Communicator* const communicator = take(std::move(made));
  return communicator == nullptr ? nullptr : std::make_unique<Handle>(communicator);
}

std::unique_ptr<Handle> init(const py::bytes& unique_id, int ranks, int rank, bool blocking, std::string name,
                             int device, bool host_memory) {
  UniqueId id = unique_id_of(unique_id);
  CommConfig config;
  config.blocking = blocking;
  config.name = std::move(name);
  config.device = device;
  config.host_memory = host_memory;
  if (device >= 0) config.gpu_use = GpuUse::Named;
  return handle_of(BlockingCall::run({}, [&] { return Communicator::init(id, ranks, rank, config); }));
}

py::list init_all(int ranks, const std::vector<int>& devices, bool host_memory) {
  if (!devices.empty() && devices.size() != static_cast<size_t>(ranks)) {
    throw StatusError(Status::argument("init_all: " + std::to_string(devices.size()) + " devices for " +
                                       std::to_string(ranks) + " ranks; each needs one"));
  }
  const std::vector<Communicator*> communicators = take(BlockingCall::run({}, [&] {
    CommConfig config;
    config.host_memory = host_memory;
    if (!devices.empty()) config.gpu_use = GpuUse::Named;
    return Communicator::init_all(ranks, devices, config);
  }));
  py::list handles;
  for (Communicator* communicator : communicators) handles.append(std::make_unique<Handle>(communicator));
  return handles;
}

std::unique_ptr<Handle> split(Handle& handle, int color, int key, std::optional<std::string> name) {
  Communicator* parent = handle.get();
  CommConfig config = parent->config();
  if (name) config.name = *name;
  return handle_of(handle.wait_in([&] { return parent->split(color, key, name ? &config : nullptr); }));
}

std::unique_ptr<Handle> shrink(Handle& handle, const std::vector<int>& excluded, bool abort) {
  Communicator* parent = handle.get();
  return handle_of(handle.wait_in([&] { return parent->shrink(excluded, nullptr, abort); }));
}

py::dict explain(const Handle& handle, int collective, size_t count, int type, int root) {
  Explanation explanation =
      handle.get()->explain(static_cast<Collective>(collective), count, static_cast<DataType>(type), root);
  py::list candidates;
  for (const Explanation::Candidate& candidate : explanation.candidates) {
    const py::object measured = candidate.measured > 0 ? py::cast(candidate.measured) : py::none();
    candidates.append(
        py::make_tuple(candidate.algorithm, candidate.usable, candidate.score, candidate.reason, measured));
  }
  py::dict result;
  result["chosen"] = explanation.chosen;
  result["reason"] = explanation.reason;
  result["candidates"] = candidates;
  result["settled"] = explanation.settled;
  result["trials"] = explanation.trials;
  return result;
}

py::object context_state(const Handle& handle) {
  const std::optional<ContextState> state = handle.get()->context_state();
  if (!state.has_value()) return py::none();
  py::dict result;
  result["log_id"] = state->log_id;
  result["read"] = state->read;
  result["installed"] = state->installed;
  result["epoch"] = state->epoch;
  result["agreements"] = state->agreements;
  result["agreement_ns"] = state->agreement_ns;
  result["messages"] = state->messages;
  result["next_k"] = state->next_k;
  result["held_back_by"] = state->held_back_by;
  return result;
}

void bind_coflow(Handle& handle, const std::optional<std::string>& type) {
  const CoflowType parsed = take(parse_coflow_type(type.value_or("none")));
  check(handle.get()->bind_coflow(parsed));
}

py::tuple load_plan(Handle& handle, const py::bytes& file) {
  Communicator* communicator = handle.get();
  std::string bytes = file;
  const LoadedPlan plan = take(handle.wait_in([&] { return communicator->load_plan(bytes); }));
  return py::make_tuple(plan.id, plan.name, static_cast<int>(plan.collective), plan.root, plan.chunks_per_block,
                        plan.in_place, plan.out_of_place, plan.any_count, plan.scales, plan.thread_blocks,
                        plan.connections);
}

}  // namespace

void bind_communicator(py::module_& module) {
  module.def("create_unique_id", [] {
    // Waits while the host name of NCCL_COMM_ID does not resolve.
    const UniqueId id = take(BlockingCall::run({}, Communicator::create_unique_id));
    return py::bytes(id.bytes, sizeof(id.bytes));
  });
  module.def(
      "create_fresh_unique_id",
      [](const std::string& gloo_names) {
        const UniqueId id = take(Communicator::create_fresh_unique_id(gloo_names));
        return py::bytes(id.bytes, sizeof(id.bytes));
      },
      py::arg("gloo_names") = "");
  // For rank 0, from any thread. It fails the join of this id, unless all ranks have met.
  module.def("withdraw_unique_id", [](const py::bytes& unique_id, int ranks, const std::string& reason) {
    const UniqueId id = unique_id_of(unique_id);
    const CommSettings own = CommSettings::take();
    const py::gil_scoped_release release;
    report_failed_start(id, 0, ranks, Status::usage(reason), Deadline::after(own.init_timeout()), own.join_secret());
  });
  py::class_<Handle> communicator(module, "Communicator");
  communicator.def_static("init", &init, py::arg("unique_id"), py::arg("ranks"), py::arg("rank"), py::arg("blocking"),
                          py::arg("name"), py::arg("device") = -1, py::arg("host_memory") = false);
  module.def("init_all", &init_all, py::arg("ranks"), py::arg("devices") = std::vector<int>(),
             py::arg("host_memory") = false);
  communicator.def_property_readonly("rank", [](const Handle& h) { return h.get()->rank(); })
      .def_property_readonly("ranks", [](const Handle& h) { return h.get()->ranks(); })
      // The GPU that buffers are on; -1: host memory.
      .def_property_readonly("device", [](const Handle& h) { return h.peek()->gpu(); })
      .def_property_readonly("name", [](const Handle& h) { return h.get()->config().name; })
      .def_property_readonly("blocking", [](const Handle& h) { return h.get()->blocking(); })
      .def_property_readonly("is_open", &Handle::is_open)
      .def("in_progress", &Handle::in_progress)
      .def("async_error",
           [](const Handle& h) {
             Status status = h.peek()->async_error();
             return status.code() == Code::InProgress ? py::object(py::none()) : error_of(status);
           })
      .def(
          "set_timeout", [](Handle& h, double seconds) { h.get()->set_timeout(seconds); }, py::arg("seconds"))
      .def("bind_coflow", &bind_coflow, py::arg("type"))
      .def("split", &split, py::arg("color"), py::arg("key"), py::arg("name"))
      .def("shrink", &shrink, py::arg("excluded"), py::arg("abort"))
      .def("finalize",
           [](Handle& h) {
             Communicator* c = h.get();
             h.check_call(h.wait_in([c] { return c->finalize(); }));
           })
      .def("revoke", [](Handle& h) { check(h.peek()->revoke()); })
      .def("destroy", [](Handle& h) { h.end(/*abort=*/false); })
      .def("abort", [](Handle& h) { h.end(/*abort=*/true); })
      .def("load_plan", &load_plan)
      .def("explain", &explain, py::arg("collective"), py::arg("count"), py::arg("dtype"), py::arg("root"))
      .def(
          "record_tte", [](Handle& h, size_t capacity) { h.get()->record_tte(capacity); }, py::arg("capacity"))
      .def("take_tte",
           [](Handle& h) {
             const std::vector<TteSample> samples = h.get()->take_tte();
             py::bytearray wall(nullptr, samples.size() * 4), cpu(nullptr, samples.size() * 4),
                 events(nullptr, samples.size());
             for (size_t i = 0; i < samples.size(); ++i) {
               std::memcpy(PyByteArray_AS_STRING(wall.ptr()) + 4 * i, &samples[i].wall_ns, 4);
               std::memcpy(PyByteArray_AS_STRING(cpu.ptr()) + 4 * i, &samples[i].cpu_ns, 4);
               PyByteArray_AS_STRING(events.ptr())[i] = static_cast<char>(samples[i].events);
             }
             return py::make_tuple(wall, cpu, events);
           })
      .def("context_state", &context_state)
      .def("describe_peers", [](const Handle& h) { return h.get()->describe_peers(); });
}

}  // namespace theseus::bindings
