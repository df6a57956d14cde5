"""The kinds of trained models, behind one interface."""
