/* The libFuzzer target. It embeds Python, links the extension in, and passes each input to `checks.check`. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <signal.h>
#include <stdint.h>

PyMODINIT_FUNC PyInit__speedups(void);

static PyObject *checks;

static PyObject *require(PyObject *result) {
    if (!result) {
        PyErr_Print();
        abort();
    }
    return result;
}

int LLVMFuzzerInitialize(int *argc, char ***argv) {
    Py_InitializeEx(0);
    signal(SIGPIPE, SIG_IGN); /* The checks write to a closed socket. */
    PyDict_SetItemString(PyImport_GetModuleDict(), "loadbalancer.net._speedups", require(PyInit__speedups()));
    checks = require(PyImport_ImportModule("tests.speedups.checks"));
    return 0;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size) {
    Py_DECREF(require(PyObject_CallMethod(checks, "check", "y#", size ? (const char *)data : "", (Py_ssize_t)size)));
    return 0;
}
