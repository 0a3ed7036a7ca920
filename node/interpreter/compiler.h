/* The interface of compiler.c. */
#pragma once
#include <stdint.h>

void rules_start_compiling(const char *name);
void rules_finish_compiling(void);
uint32_t *rules_table_entry(const void *owner, uint32_t key);
uint32_t rules_hash_constant(void *constant);
