"""Let time pass in an in-process world while its connected agents wait."""
