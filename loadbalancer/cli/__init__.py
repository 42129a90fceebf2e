"""The command line: the commands, the sources of options, and a client of a running load balancer.

The modules, in reading order:

- `main`: begins with signals and the port.
- `early_port`: opens the port before the options are read.
- `commands`: the command `serve`.
- `sources`: options from the command line, the environment and a file.
- `further_services`: tables and variables of services.
- `origins`: where a value comes from, for errors.
- `operator_commands`: all other commands.
- `options`: what their options share.
- `admin_client`: talks to a running load balancer.
- `deployment`: follows a deployment.
- `status`: the live table.
- `distribution`: the figures of `ring`.
- `chart`: draws them.
"""
