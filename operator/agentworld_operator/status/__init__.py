"""Pure functions that compute the statuses of Worlds, Validators and MembershipKeys."""
