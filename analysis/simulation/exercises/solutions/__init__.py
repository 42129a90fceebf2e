"""Solutions of the exercises for which no algorithm ships. An export can leave them out."""
