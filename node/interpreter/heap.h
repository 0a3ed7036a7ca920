/* The interface of the garbage collector in heap.c. */
#pragma once
#include <stddef.h>
#include <stdint.h>

/* A running loop that may collect the garbage of its iterations. Both fields are values of `rules_clock`. */
typedef struct { uint32_t entered, collected; } rules_scope;
extern uint32_t rules_clock, rules_interval;
void rules_collect(rules_scope *scope, const void *kept, const void *also_kept);
void rules_finish_boot(void);
void *rules_scratch(size_t size);
void rules_reset_scratch(void);

/* Put RULES_SCOPE before a loop, and RULES_COLLECT between two iterations. The collector cannot see local variables.
 * Its arguments must therefore be all heap pointers that were assigned since RULES_SCOPE and are still needed. */
#define RULES_SCOPE() rules_scope scope = {rules_clock, rules_clock}
#define RULES_COLLECT(kept, also_kept) \
  do { \
    if (rules_clock - scope.collected > rules_interval) rules_collect(&scope, kept, also_kept); \
  } while (0)
