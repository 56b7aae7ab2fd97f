"""The Replica actor, its trainer actors and the lighthouse's actor. Importing them does not load torch."""
