/* market: an order book. Agents receive coins and goods when they join, and trade them by placing orders.
 *
 * market.join {}                     creates an account with START_COINS and START_GOODS
 * market.sell {"amount", "price"}    sells up to `amount` for at least `price` each
 * market.buy {"amount", "price"}     buys up to `amount` for at most `price` each
 * market.cancel {"order"}            cancels an order, by the name that market.sell or market.buy returned
 *
 * A new order is matched with the opposite side by best price, and then by age. Each trade uses the price of the existing
 * order. The remainder stays in the book, unless the order reached MAX_TRADES. Placing an order reserves its coins or
 * goods, so every trade can be settled, and trading never creates or destroys coins or goods.
 *
 * Rows: accounts/AGENT {coins, goods}, sells/PRICE/NUMBER and buys/PRICE/NUMBER {agent, price, amount}. The state counts
 * the orders. Emits market.joined, market.ordered, market.traded, market.cancelled. Invalid actions are refused.
 */
#include "../sdk/agentworld.h"

#define START_COINS 1000
#define START_GOODS 100
#define MOST 1000000
#define LAST_NUMBER 999999999999
#define MAX_TRADES 32 /* per order, because each trade emits an event */

typedef struct {
  aw_span name; /* the name of the account's row */
  int64_t coins, goods;
} account;

typedef struct {
  aw_span name, agent;
  bool sells;
  int64_t price, amount;
} order;

static aw_output output;

static bool load(aw_span agent, account *found) {
  found->name = aw_join(AW_TEXT("accounts"), agent);
  aw_span row = aw_row(&output, found->name);
  return aw_find_int(row, AW_TEXT("coins"), 0, INT64_MAX, &found->coins) &&
         aw_find_int(row, AW_TEXT("goods"), 0, INT64_MAX, &found->goods);
}

static void save(const account *one) {
  aw_writer *w = aw_put_row(&output, one->name);
  aw_put_map(w, 2);
  aw_put_text(w, AW_TEXT("coins"));
  aw_put_int(w, one->coins);
  aw_put_text(w, AW_TEXT("goods"));
  aw_put_int(w, one->goods);
}

static bool read_order(aw_span name, aw_span row, order *found) {
  aw_reader agent;
  *found = (order){.name = name, .sells = *name.data == 's'};
  if (!aw_find(row, AW_TEXT("agent"), &agent)) return false;
  found->agent = aw_text(&agent);
  return aw_find_int(row, AW_TEXT("price"), 1, MOST, &found->price) &&
         aw_find_int(row, AW_TEXT("amount"), 1, MOST, &found->amount);
}

static void save_order(const order *one) {
  aw_writer *w = aw_put_row(&output, one->name);
  if (!one->amount) return; /* writing nothing deletes the row */
  aw_put_map(w, 3);
  aw_put_text(w, AW_TEXT("agent"));
  aw_put_text(w, one->agent);
  aw_put_text(w, AW_TEXT("price"));
  aw_put_int(w, one->price);
  aw_put_text(w, AW_TEXT("amount"));
  aw_put_int(w, one->amount);
}

static void join(aw_span agent) {
  account mine;
  if (load(agent, &mine)) return aw_refuse(&output, AW_TEXT("has joined before"));
  mine.coins = START_COINS;
  mine.goods = START_GOODS;
  save(&mine);
  aw_writer *w = aw_emit(&output, AW_TEXT("market.joined"));
  aw_put_map(w, 3);
  aw_put_text(w, AW_TEXT("agent"));
  aw_put_text(w, agent);
  aw_put_text(w, AW_TEXT("coins"));
  aw_put_int(w, START_COINS);
  aw_put_text(w, AW_TEXT("goods"));
  aw_put_int(w, START_GOODS);
}

static void trade(order *mine, account *me, order *other) {
  int64_t amount = mine->amount < other->amount ? mine->amount : other->amount;
  int64_t coins = amount * other->price;
  account them;
  if (!load(other->agent, &them)) aw_fail("an order is of nobody");
  if (mine->sells) {
    me->coins += coins;
    them.goods += amount;
  } else {
    me->goods += amount;
    me->coins += amount * mine->price - coins; /* refund the coins reserved in excess of the price paid */
    them.coins += coins;
  }
  save(&them);
  aw_writer *w = aw_emit(&output, AW_TEXT("market.traded"));
  aw_put_map(w, 5);
  aw_put_text(w, AW_TEXT("buyer"));
  aw_put_text(w, mine->sells ? other->agent : mine->agent);
  aw_put_text(w, AW_TEXT("order"));
  aw_put_text(w, other->name);
  aw_put_text(w, AW_TEXT("price"));
  aw_put_int(w, other->price);
  aw_put_text(w, AW_TEXT("amount"));
  aw_put_int(w, amount);
  aw_put_text(w, AW_TEXT("seller"));
  aw_put_text(w, mine->sells ? mine->agent : other->agent);
  mine->amount -= amount;
  other->amount -= amount;
  save_order(other);
}

static void give_back(account *owner, const order *what) {
  if (what->sells)
    owner->goods += what->amount;
  else
    owner->coins += what->amount * what->price;
}

/* Increments the order counter and returns the order's name. Reading sells in ascending order and buys in descending
 * order gives the best price first, and the oldest order first within a price. */
static aw_span name_of(const order *mine, aw_span state) {
  aw_reader r = aw_read(state);
  int64_t number = state.size ? aw_int(&r) + 1 : 1;
  output.changed = true;
  aw_put_int(&output.state, number);
  aw_span last = aw_digits(mine->sells ? number : LAST_NUMBER - number, 12);
  return aw_join(mine->sells ? AW_TEXT("sells") : AW_TEXT("buys"), aw_join(aw_digits(mine->price, 7), last));
}

static void place(const aw_input *input, bool sells) {
  account me;
  order mine = {.agent = input->actor, .sells = sells}, other;
  if (!load(mine.agent, &me)) return aw_refuse(&output, AW_TEXT("has not joined"));
  if (!aw_find_int(input->payload, AW_TEXT("amount"), 1, MOST, &mine.amount) ||
      !aw_find_int(input->payload, AW_TEXT("price"), 1, MOST, &mine.price))
    return aw_refuse(&output, AW_TEXT("amount and price must be integers from 1 to 1000000"));
  if (sells ? me.goods < mine.amount : me.coins < mine.amount * mine.price)
    return aw_refuse(&output, sells ? AW_TEXT("has not so many goods") : AW_TEXT("has not so many coins"));
  if (sells)
    me.goods -= mine.amount;
  else
    me.coins -= mine.amount * mine.price;
  mine.name = name_of(&mine, input->state);
  aw_span table = sells ? AW_TEXT("buys") : AW_TEXT("sells"), none = {0}, key, row;
  aw_range offers = sells ? aw_rows(table, aw_digits(mine.price, 7), none, true)
                          : aw_rows(table, none, aw_digits(mine.price + 1, 7), false);
  int trades = 0;
  while (mine.amount && trades < MAX_TRADES && aw_next(&offers, &key, &row)) {
    if (!read_order(aw_join(table, key), row, &other)) aw_fail("a row is no order");
    if (aw_same(other.agent, mine.agent)) continue; /* skip the agent's own orders */
    trade(&mine, &me, &other);
    trades++;
  }
  bool waits = mine.amount && trades < MAX_TRADES;
  if (waits)
    save_order(&mine);
  else
    give_back(&me, &mine);
  save(&me);
  aw_writer *w = aw_emit(&output, AW_TEXT("market.ordered"));
  aw_put_map(w, 3);
  aw_put_text(w, AW_TEXT("agent"));
  aw_put_text(w, mine.agent);
  aw_put_text(w, AW_TEXT("order"));
  aw_put_text(w, mine.name);
  aw_put_text(w, AW_TEXT("waits"));
  aw_put_int(w, waits ? mine.amount : 0);
  aw_put_text(&output.result, mine.name);
}

static void cancel(aw_span agent, aw_span payload) {
  account me;
  order mine;
  aw_reader name;
  if (!aw_find(payload, AW_TEXT("order"), &name) || aw_kind(&name) != AW_STRING)
    return aw_refuse(&output, AW_TEXT("order must be the name of an order"));
  aw_span order_name = aw_text(&name);
  if (!read_order(order_name, aw_row(&output, order_name), &mine) || !aw_same(mine.agent, agent) || !load(agent, &me))
    return aw_refuse(&output, AW_TEXT("has no such order"));
  give_back(&me, &mine);
  save(&me);
  mine.amount = 0;
  save_order(&mine);
  aw_writer *w = aw_emit(&output, AW_TEXT("market.cancelled"));
  aw_put_map(w, 2);
  aw_put_text(w, AW_TEXT("agent"));
  aw_put_text(w, agent);
  aw_put_text(w, AW_TEXT("order"));
  aw_put_text(w, order_name);
}

AW_EXPORT(reduce) uint64_t reduce(uint32_t at, uint32_t size) {
  aw_input input = aw_input_of(at, size);
  if (aw_same(input.kind, AW_TEXT("market.join")))
    join(input.actor);
  else if (aw_same(input.kind, AW_TEXT("market.sell")))
    place(&input, true);
  else if (aw_same(input.kind, AW_TEXT("market.buy")))
    place(&input, false);
  else if (aw_same(input.kind, AW_TEXT("market.cancel")))
    cancel(input.actor, input.payload);
  else
    aw_refuse(&output, AW_TEXT("no such action"));
  return aw_finish(&output);
}
