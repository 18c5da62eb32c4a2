"""What a connection point sends to the other layers, so that they can route publications to its clients."""
