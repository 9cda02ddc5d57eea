// hermod.Coflow: a tag that `with` puts on the calling thread.
#include <array>
#include <climits>
#include <string>
#include <string_view>

#include "bindings/hermod/module.h"
#include "ranks/priority/coflow.h"
#include "ranks/priority/coflow_place.h"

namespace theseus::hermod {
namespace {

struct Coflow {
  PyObject_HEAD CoflowTag tag;
};

// The tag from before each open `with` of this thread. They are kept here and not in the object, so that one object can
// serve any number of blocks and threads at once. The size is fixed, because a thread_local without a constructor needs
// no initialisation check.
constexpr int kMaxOpen = 64;
struct Outer {
  int open = 0;
  std::array<CoflowTag, kMaxOpen> tags;
};
constinit thread_local Outer outer;

// The names that callers write, in the order of an enumeration. Python interns string literals, so comparing pointers
// nearly always suffices.
template <size_t N>
class Words {
 public:
  constexpr explicit Words(const std::array<std::string_view, N>& texts) : texts_(texts) {}

  bool intern() {
    for (size_t i = 0; i < N; ++i) {
      interned_[i] = PyUnicode_InternFromString(texts_[i].data());
      if (interned_[i] == nullptr) return false;
    }
    return true;
  }
  // Returns N if `word` is none of them, or not a string.
  size_t find(PyObject* word) const {
    for (size_t i = 0; i < N; ++i) {
      if (word == interned_[i]) return i;
    }
    for (size_t i = 0; i < N && PyUnicode_Check(word); ++i) {
      if (PyUnicode_CompareWithASCIIString(word, texts_[i].data()) == 0) return i;
    }
    return N;
  }

 private:
  std::array<std::string_view, N> texts_;  // each is null-terminated
  std::array<PyObject*, N> interned_{};    // for the life of the process
};

constinit Words<kCoflowTypeNames.size()> types{kCoflowTypeNames};
enum Field : size_t { kMicroBatch, kType, kLayer, kBackward, kIteration, kFields };
constinit Words<kFields> fields{{"micro_batch", "type", "layer", "backward", "iteration"}};

PyTypeObject* coflow_type = nullptr;

PyObject* make(const CoflowTag& tag) {
  auto* object = PyObject_New(Coflow, coflow_type);
  if (object != nullptr) object->tag = tag;
  return reinterpret_cast<PyObject*>(object);
}

const CoflowTag& tag_of(PyObject* object) { return reinterpret_cast<Coflow*>(object)->tag; }

bool read_number(const char* name, PyObject* value, int32_t& number) {
  if (value == Py_None) return true;
  int overflow = 0;
  const long given = PyLong_AsLongAndOverflow(value, &overflow);
  if (given == -1 && overflow == 0 && PyErr_Occurred() != nullptr) return false;
  if (overflow != 0 || given < 0 || given > INT32_MAX) {
    PyErr_Format(PyExc_ValueError, "coflow: %s is %R; it counts from 0", name, value);
    return false;
  }
  number = static_cast<int32_t>(given);
  return true;
}

bool read_backward(PyObject* value, Pass& pass) {
  if (value == Py_None) return true;
  const int truth = PyObject_IsTrue(value);
  if (truth < 0) return false;
  pass = truth != 0 ? Pass::Backward : Pass::Forward;
  return true;
}

bool read_field(PyObject* name, PyObject* value, CoflowTag& tag) {
  switch (fields.find(name)) {
    case kMicroBatch: return read_number("micro_batch", value, tag.micro_batch);
    case kType: return read_type(value, tag.type);
    case kLayer: return read_number("layer", value, tag.layer);
    case kBackward: return read_backward(value, tag.pass);
    case kIteration: return read_number("iteration", value, tag.iteration);
    default:
      PyErr_Format(PyExc_TypeError,
                   "coflow: there is no %R; there are micro_batch, type, layer, backward and iteration", name);
      return false;
  }
}

PyObject* coflow(PyObject*, PyObject* const* arguments, Py_ssize_t positional, PyObject* names) {
  if (positional != 0) {
    PyErr_SetString(PyExc_TypeError,
                    "coflow takes only keyword arguments: coflow(micro_batch=3, type=\"ep\", layer=7)");
    return nullptr;
  }
  CoflowTag tag;
  const Py_ssize_t count = names == nullptr ? 0 : PyTuple_GET_SIZE(names);
  for (Py_ssize_t i = 0; i < count; ++i) {
    if (!read_field(PyTuple_GET_ITEM(names, i), arguments[i], tag)) return nullptr;
  }
  return make(tag);
}

PyObject* current(PyObject*, PyObject*) { return make(current_coflow()); }

PyObject* place(PyObject*, PyObject* tag) {
  if (Py_TYPE(tag) != coflow_type) {
    PyErr_Format(PyExc_TypeError, "place: %R is not a hermod.Coflow", tag);
    return nullptr;
  }
  exchange_place(tag_of(tag));
  Py_RETURN_NONE;
}

PyObject* enter(PyObject* self) {
  Outer& here = outer;
  if (here.open == kMaxOpen) {
    return PyErr_Format(PyExc_RecursionError, "coflow: %d blocks of this thread are open inside each other", kMaxOpen);
  }
  here.tags[static_cast<size_t>(here.open++)] = refine_coflow(tag_of(self));
  Py_INCREF(self);
  return self;
}

// Python binds a method to its object for each `with`, which costs as much as everything else here. So a tag's
// `__enter__` is the tag itself, and calling the tag enters it. The class's `__enter__` takes a tag, as
// contextlib.ExitStack expects.
PyObject* find_enter(PyObject* descriptor, PyObject* self, PyObject*) {
  PyObject* found = self == nullptr || self == Py_None ? descriptor : self;
  Py_INCREF(found);
  return found;
}

PyObject* call(PyObject* self, PyObject* arguments, PyObject*) {
  if (PyTuple_GET_SIZE(arguments) == 0) return enter(self);
  PyErr_SetString(PyExc_TypeError, "a tag takes no arguments; with coflow(...): makes one and enters it");
  return nullptr;
}

PyObject* call_of_class(PyObject*, PyObject* arguments, PyObject*) {
  PyObject* self = nullptr;
  return PyArg_ParseTuple(arguments, "O!:__enter__", coflow_type, &self) != 0 ? enter(self) : nullptr;
}

// A static method: the object is not needed to know which block ends, so Python need not bind it.
PyObject* leave(PyObject*, PyObject* const*, Py_ssize_t) {
  Outer& here = outer;
  // No block is open here if it was entered on another thread.
  if (here.open > 0) exchange_coflow(here.tags[static_cast<size_t>(--here.open)]);
  Py_RETURN_NONE;
}

PyObject* text_of(PyObject* self) {
  const CoflowTag& tag = tag_of(self);
  std::string fields;
  const auto add = [&fields](const char* name, const std::string& value) {
    fields += (fields.empty() ? "" : ", ") + std::string(name) + "=" + value;
  };
  if (tag.iteration >= 0) add("iteration", std::to_string(tag.iteration));
  if (tag.micro_batch >= 0) add("micro_batch", std::to_string(tag.micro_batch));
  if (tag.type != CoflowType::None) {
    add("type", "'" + std::string(kCoflowTypeNames[static_cast<size_t>(tag.type)]) + "'");
  }
  if (tag.layer >= 0) add("layer", std::to_string(tag.layer));
  if (tag.pass != Pass::Unknown) add("backward", tag.pass == Pass::Backward ? "True" : "False");
  return PyUnicode_FromFormat("coflow(%s)", fields.c_str());
}

PyObject* key_of(PyObject* self, void*) { return PyLong_FromUnsignedLongLong(coflow_key(tag_of(self))); }

PyObject* compare(PyObject* self, PyObject* other, int operation) {
  if (Py_TYPE(other) != coflow_type || (operation != Py_EQ && operation != Py_NE)) Py_RETURN_NOTIMPLEMENTED;
  return PyBool_FromLong((tag_of(self) == tag_of(other)) == (operation == Py_EQ) ? 1 : 0);
}

void release(PyObject* self) {
  PyTypeObject* type = Py_TYPE(self);
  PyObject_Free(self);
  Py_DECREF(type);
}

template <class Function>
PyCFunction as_method(Function function) {
  return reinterpret_cast<PyCFunction>(reinterpret_cast<void (*)()>(function));
}

PyMethodDef methods[] = {
    {"__exit__", as_method(leave), METH_FASTCALL | METH_STATIC, nullptr},
    {nullptr, nullptr, 0, nullptr},
};

PyGetSetDef properties[] = {
    {"key", key_of, nullptr, "Its place in the order; lower goes first.", nullptr},
    {nullptr, nullptr, nullptr, nullptr, nullptr},
};

PyType_Slot slots[] = {
    {Py_tp_doc, const_cast<char*>("What coflow() and current() return: a tag for the requests of a `with` block.")},
    {Py_tp_methods, methods},
    {Py_tp_call, reinterpret_cast<void*>(call)},
    {Py_tp_getset, properties},
    {Py_tp_repr, reinterpret_cast<void*>(text_of)},
    {Py_tp_richcompare, reinterpret_cast<void*>(compare)},
    {Py_tp_hash, reinterpret_cast<void*>(PyObject_HashNotImplemented)},
    {Py_tp_dealloc, reinterpret_cast<void*>(release)},
    {0, nullptr},
};

PyType_Spec spec = {"hermod.Coflow", sizeof(Coflow), 0, Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION, slots};

PyType_Slot enter_slots[] = {
    {Py_tp_descr_get, reinterpret_cast<void*>(find_enter)},
    {Py_tp_call, reinterpret_cast<void*>(call_of_class)},
    {0, nullptr},
};

PyType_Spec enter_spec = {"hermod.Enter", sizeof(PyObject), 0, Py_TPFLAGS_DEFAULT, enter_slots};

bool add_enter() {
  PyObject* type = PyType_FromSpec(&enter_spec);
  PyObject* descriptor = type == nullptr ? nullptr : PyObject_CallNoArgs(type);
  const bool added = descriptor != nullptr &&
                     PyObject_SetAttrString(reinterpret_cast<PyObject*>(coflow_type), "__enter__", descriptor) == 0;
  Py_XDECREF(descriptor);
  Py_XDECREF(type);
  return added;
}

PyMethodDef functions[] = {
    {"coflow", as_method(coflow), METH_FASTCALL | METH_KEYWORDS, nullptr},
    {"current", current, METH_NOARGS, nullptr},
    {"place", place, METH_O, nullptr},
    {nullptr, nullptr, 0, nullptr},
};

}  // namespace

bool read_type(PyObject* value, CoflowType& type) {
  if (value == Py_None) return true;
  const size_t found = types.find(value);
  if (found < kCoflowTypeNames.size() && static_cast<CoflowType>(found) != CoflowType::None) {
    type = static_cast<CoflowType>(found);
    return true;
  }
  PyErr_Format(PyExc_ValueError, "there is no coflow type %R; there are 'ep', 'pp', 'dp' and 'param'", value);
  return false;
}

bool add_coflow(PyObject* module) {
  coflow_type = reinterpret_cast<PyTypeObject*>(PyType_FromSpec(&spec));
  if (coflow_type == nullptr || !add_enter() || !types.intern() || !fields.intern()) return false;
  return PyModule_AddType(module, coflow_type) == 0 && PyModule_AddFunctions(module, functions) == 0;
}

}  // namespace theseus::hermod
