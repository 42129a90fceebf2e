"""The complete search of small worlds: every order of their events."""
