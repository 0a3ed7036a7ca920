/* An implementation of setjmp and longjmp that does not need WebAssembly exception handling.
 *
 * With -enable-emscripten-sjlj, LLVM compiles each call that a longjmp could exit to `invoke_SIGNATURE(function,
 * ...)`, followed by a check of __THREW__. longjmp sets the global `unwinding`. unwind.py rewrites every function to
 * return immediately while it is set, and generates the invoke_ functions, which clear it. */
#include <stdint.h>

typedef struct { void *call; uint32_t label; } jump_target;
uintptr_t __THREW__;
int __threwValue;
static int temp_ret;

void setTempRet0(int value) { temp_ret = value; }
int getTempRet0(void) { return temp_ret; }
void __wasm_setjmp(jump_target *at, uint32_t label, void *call) { at->call = call, at->label = label; }
uint32_t __wasm_setjmp_test(jump_target *at, void *call) { return at->call == call ? at->label : 0; }
void unwind(void);
void emscripten_longjmp(uintptr_t at, int value) {
  __THREW__ = at;
  __threwValue = value;
  unwind();
}
