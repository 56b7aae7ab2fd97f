"""What a start continues: it chooses the checkpoint, lists the data, and checks the configuration against both."""
