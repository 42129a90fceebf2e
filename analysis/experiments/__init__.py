"""The experiments, one module each.

Every module provides three functions. `run` takes the measurements and returns a JSON-serializable result.
`plot` turns that result into figures, and `format_result` into Markdown. Both depend only on the result.
The experiments of the report also provide `format_conclusion`, which derives a conclusion from the result.
Those of its summary name the `QUESTION` that the conclusion answers.
"""

from loadbalancer.routing import policy_table

POLICIES = tuple(name for name, policy in policy_table.POLICIES.items() if not policy.uses_ring)
"""The load-balancing policies that do not use a hash ring, in the order in which result tables list them."""
