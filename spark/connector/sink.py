from scalable.spark import by_key

__all__ = ["by_key"]
