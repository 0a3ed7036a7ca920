/* Declare setjmp and longjmp for unwind.c. The header of wasi-libc requires WebAssembly exception handling. */
typedef int jmp_buf[2]; /* a jump_target */
int setjmp(jmp_buf) __attribute__((returns_twice));
void longjmp(jmp_buf, int) __attribute__((noreturn));
