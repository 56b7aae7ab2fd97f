"""Chats for fine-tuning: their rows and messages, and the ids and labels that a template makes of them."""
