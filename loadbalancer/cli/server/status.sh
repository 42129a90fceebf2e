#!/bin/sh
# Prints the report of /lb/status or the refusal of the token, or nothing after any other failure. It needs root.

! response=$(ask_admin_api /lb/status) || printf '%s\n' "$response"
