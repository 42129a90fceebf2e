"""The command-line interface: Click commands, and a client for the admin API.

The modules, in reading order:

- `main`: the entry point, which sets up signals and the port first.
- `early_bind`: binds the port before the configuration is loaded.
- `commands`: the command group, with `serve`, `unit` and `help`.
- `serve_options`: the options of `serve`, and their help by topic.
- `repeated_options`: reports an option that names two targets.
- `aliases`: command aliases and "did you mean" suggestions.
- `systemd`: generates a systemd unit.
- `build_info`: tells whether the data path is compiled, and how to compile it.
- `operator_commands`: collects the commands of the following modules in one group.
- `replica_commands`: the commands `rep`, `add`, `rm`, `scale` and `restart`.
- `deploy_commands`: the commands `deploy`, `rollback` and `versions`.
- `config_commands`: the commands `apply` and `forget`.
- `change_progress`: follows the changes that `apply` and `up` have started.
- `project_commands`: the commands `up`, `down` and `env`.
- `project_file`: reads a project's file, and resolves its paths on the client.
- `project_code`: the folder or image of a project's service.
- `project_deployment`: the steps of `up`.
- `hot_restart_command`: the command `hot-restart`.
- `destroy_command`: the command `destroy`.
- `inspect_commands`: the commands `status`, `services`, `certificates` and `logs`.
- `traffic_commands`: the commands `get`, `client`, `pause` and `resume`.
- `ring_command`: the command `ring`.
- `job_commands`: the commands `run` and `jobs`.
- `cron_commands`: the command `cron`.
- `run_client`: connects the terminal to a remote command.
- `job_output`: prints the output of jobs as it arrives.
- `connection_options`: the options that select a load balancer and a service.
- `shared_options`: option helpers that several commands share.
- `admin_client`: the HTTP client for the admin API.
- `docker_exec`: connects that client to the admin API in a container.
- `relay`: carries those connections over the pipes of `docker exec`.
- `upload`: uploads an image or a folder.
- `resumable_transfer`: chunked uploads that survive connection failures.
- `process_targets`: resolves arguments of the form `SERVICE.TYPE`.
- `deploy_progress`: shows the progress of a deployment.
- `status`: prints the status, once or live.
- `status_render`: renders the status for a terminal.
- `terminal`: tables and text for 80-column terminals.
- `ring_chart`: draws the hash ring as an SVG chart.
"""
