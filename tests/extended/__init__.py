"""End-to-end tests that are expensive or need a program besides Python."""
