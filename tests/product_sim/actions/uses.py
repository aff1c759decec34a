"""Ties an action to the features of jobs that it is about."""


def uses(*choices):
    """A seed with this action also enables one of these lists of features, given as words."""

    def decorate(action):
        action.features = [choice.split() for choice in choices]
        return action

    return decorate
