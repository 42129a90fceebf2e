"""The load balancer's own endpoints: HTTP in, fleet calls out.

The modules, in reading order:

- `guard`: lets in only requests with the token or a session, if there is a token.
- `session`: the sessions of the page, and the bound on guessing.
- `cross_site`: refuses changes by pages of other sites.
- `exposure`: what the log says at the start about who can reach these paths.
- `meant`: the service that a request means.
- `services`: `/lb/services`, and the paths below it.
- `applying`: `PUT /lb/services`.
- `application`: `/rep`, `/add`, `/rm` and `/lb/…` of one service.
- `changes`: the model of what `/add` and `/rm` take, and its sentences.
- `deployments`: the same for `/lb/deploy`, and its routes.
- `pausing`: the same for `/lb/pause` and `/lb/resume`.
- `shipments`: takes images and folders.
- `repeats`: a change that is asked for again is done once.
- `health`: `/lb/health`.
- `output`: `/lb/logs`.
- `events`: `/lb/events`.
- `certificates`: `/lb/certificates`.
- `ring`: `/lb/ring`.
- `condition`: whether a service works, and what to do if not, purely.
- `lookout`: gathers the facts for that, and logs changes.
- `overview`: the same for the whole load balancer, purely.
- `status`: `/lb/status`.
- `recorder`: the traffic, once a second.
- `page`: the files of `/lb/`, which are in the folder of the same name.
- `bodies`: how long the body of a request may be.
- `queries`: reads queries into models.
- `schemas`: the shapes of answers.
- `responses`: makes answers.
- `openapi`: `/lb/openapi.json`.
"""
