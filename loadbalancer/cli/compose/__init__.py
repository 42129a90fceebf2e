"""Deploys a Docker Compose project. The load balancer takes the place of its web service."""
