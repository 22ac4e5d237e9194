"""Encode and decode Avro values with fastavro."""
