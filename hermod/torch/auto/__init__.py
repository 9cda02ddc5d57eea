"""`theseus run --hermod`: finds the models and groups of an unchanged program, and tags them."""
